// Searches that somebody has saved under a name, for everybody who uses this console.
import { useState } from "preact/hooks";
import { get } from "./api";
import { Act, filled, useAsked } from "./parts";
import { act, me, search } from "./state";

const NAME_CHARS_MAX = 60;

interface View {
  name: string;
  line: string;
  by: string;
}

export function Views({ line }: { line: string }) {
  const asked = useAsked(() => get<{ views: View[] }>("v1/views"), "views");
  const [isNaming, setNaming] = useState(false);
  const views = asked.value?.views ?? [];
  const here = line ? views.find((view) => view.line === line) : undefined;
  const put = async (name: string, to: string) => {
    if (!(await act("v1/views", "", { name, line: to }))) return;
    setNaming(false);
    asked.again();
  };
  const save = (event: SubmitEvent) => {
    const { name } = filled(event);
    if (name) void put(name, line);
  };
  return (
    <div class="views">
      {views.map((view) => (
        <a
          key={view.name}
          href={`#/${search(view.line)}`}
          aria-current={view === here ? "true" : undefined}
          title={`${view.line} (saved by ${view.by})`}
        >
          {view.name}
        </a>
      ))}
      {isNaming ? (
        <form onSubmit={save}>
          <input
            name="name"
            aria-label="Name of this search"
            placeholder="Type a name, and press Enter"
            maxLength={NAME_CHARS_MAX}
            autocomplete="off"
            ref={(box) => box?.focus()}
            onKeyDown={(event) => event.key === "Escape" && setNaming(false)}
          />
        </form>
      ) : here ? (
        <Act onClick={() => put(here.name, "")} hint="Deletes it for everybody">
          Delete saved search
        </Act>
      ) : (
        line && me.value?.may_act && (
          <Act onClick={() => setNaming(true)} hint="Everybody who uses this console sees it">
            Save this search…
          </Act>
        )
      )}
    </div>
  );
}
