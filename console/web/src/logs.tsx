// What a task has printed and logged, by attempt. While it runs, its lines come in as they are written.
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { get, part } from "./api";
import { time } from "./format";
import { Card, Copy, Trouble, useAsked } from "./parts";

const AGAIN_MS = 2000;
const NEAR_END_PX = 24;

interface Logs {
  attempt: number;
  fence: number;
  node: string;
  lines: { at: string | null; level: string; text: string; logger: string; exception: string }[];
}

export function TaskLogs({ id }: { id: string }) {
  const asked = useAsked(() => get<{ attempts: Logs[] }>(`v1/tasks/${part(id)}/logs`), id, AGAIN_MS);
  const [chosen, choose] = useState(0);
  const attempts = asked.value?.attempts ?? [];
  const on = attempts.find((one) => one.fence === chosen) ?? attempts.at(-1);
  // The newest lines stay in view, unless the person has scrolled up.
  const box = useRef<HTMLOListElement>(null);
  const follows = useRef(true);
  useLayoutEffect(() => {
    if (follows.current) box.current?.scrollTo({ top: box.current.scrollHeight });
  }, [on]);
  const scrolled = () => {
    const { scrollTop = 0, clientHeight = 0, scrollHeight = 0 } = box.current ?? {};
    follows.current = scrollTop + clientHeight > scrollHeight - NEAR_END_PX;
  };
  if (!on) return <Trouble text={asked.error} />;
  const text = on.lines.map((line) => `${line.at ?? ""} ${line.level} ${line.text}\n${line.exception}`.trimEnd()).join("\n");
  return (
    <Card
      title="Output"
      side={
        <span class="acts">
          {attempts.length > 1 && (
            <span class="tabs">
              {attempts.map((one) => (
                <button type="button" key={one.fence} aria-pressed={one === on} onClick={() => choose(one.fence)}>
                  Attempt {one.attempt}
                </button>
              ))}
            </span>
          )}
          <Copy text={text} />
        </span>
      }
    >
      <ol class="lines" ref={box} onScroll={scrolled} tabIndex={0} aria-label={`Attempt ${on.attempt} on ${on.node}`}>
        {on.lines.map((line, index) => (
          <li key={index} class={line.level}>
            <time>{line.at && time(line.at, 12)}</time>
            <span>
              {line.text}
              {line.exception && `\n${line.exception}`}
            </span>
          </li>
        ))}
      </ol>
    </Card>
  );
}
