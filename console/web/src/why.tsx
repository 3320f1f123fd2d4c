// Why a task is in its state: the short answer of `oncekeeper why`, and the whole story behind "Details".
import { Details } from "./parts";
import { Sentence } from "./sentence";
import type { Task } from "./types";

/** The page has buttons to resolve a task and to dismiss a warning, and a bar for the progress. */
const SHOWN_OTHERWISE = /^Its progress is |: oncekeeper (in-doubt (resolve|dismiss)|suspect rule) /;

export function ShortAnswer({ task }: { task: Task }) {
  // A node of an earlier release has only the story, which ends with the present state.
  const lines = task.summary?.filter((line) => !SHOWN_OTHERWISE.test(line)) ?? task.story.slice(-2);
  return (
    <div class="answer">
      {lines.map((line, index) => (
        <p key={index}>
          <Sentence text={line} of={task.id} />
        </p>
      ))}
    </div>
  );
}

export function Story({ task }: { task: Task }) {
  return (
    <Details kind="card" of="every step, as the cluster recorded it">
      <ol class="story">
        {task.story.map((sentence, index) => (
          <li key={index}>
            <Sentence text={sentence} of={task.id} />
          </li>
        ))}
      </ol>
    </Details>
  );
}
