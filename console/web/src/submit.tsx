import { useRef, useState } from "preact/hooks";
import { get, part, postText } from "./api";
import { Act, Id, json, Trouble, useAsked } from "./parts";
import { go, place, reason, tell } from "./state";
import type { Handler, Task } from "./types";

/** A new task, or one that exists, once more with changes (`?like=ID`). */
export function Submit() {
  const like = place.value.query.get("like") ?? "";
  const known = useAsked(() => (like ? get<Task>(`v1/tasks/${part(like)}/why`) : Promise.resolve(null)), like);
  if (like && !known.value) return known.error ? <Trouble text={known.error} /> : <div class="loading" />;
  return <Form like={known.value} key={like} />;
}

function Form({ like }: { like: Task | null }) {
  const handlers = useAsked(() => get<{ handlers: Handler[] }>("v1/handlers"), "handlers").value?.handlers ?? [];
  const [handler, setHandler] = useState(like?.handler ?? "");
  const body = useRef<HTMLTextAreaElement>(null);
  const [error, setError] = useState("");
  const submit = async () => {
    const text = body.current?.value.trim() || "{}";
    try {
      JSON.parse(text);
    } catch (wrong) {
      setError(`The arguments are not valid JSON: ${reason(wrong)}`);
      return;
    }
    const queue = like?.queue && like.handler === handler ? `,"queue":${JSON.stringify(like.queue)}` : "";
    try {
      // The body goes as it was typed, so no number is rounded.
      const answer = await postText<{ ids: string[] }>(
        "v1/tasks",
        `{"handler":${JSON.stringify(handler)}${queue},"body":${text}}`,
      );
      tell("The task was submitted");
      go(`task/${answer.ids[0]}`);
    } catch (refusal) {
      setError(reason(refusal));
    }
  };
  return (
    <section class="card form">
      <header>
        <h1>{like ? <>Submit task <Id id={like.id} /> again</> : "Submit a task"}</h1>
      </header>
      <label>
        Handler
        <select value={handler} onChange={(event) => setHandler(event.currentTarget.value)}>
          <option value="" disabled>
            Choose one
          </option>
          {handlers.map((one) => (
            <option key={one.name}>{one.name}</option>
          ))}
        </select>
      </label>
      <label>
        Arguments, as a JSON object
        <textarea ref={body} class="mono" rows={12} spellcheck={false}>
          {like ? json(like.body ?? {}) : "{\n  \n}"}
        </textarea>
      </label>
      <Trouble text={error} />
      <div class="acts">
        <Act kind="main" onClick={submit} not={handler ? null : "Choose a handler first."}>
          Submit
        </Act>
      </div>
    </section>
  );
}
