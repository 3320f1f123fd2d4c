// Sentences that nodes write about tasks. Their ids become links, and their times follow the browser's clock setting.
import type { ComponentChildren } from "preact";
import { fullTime, time } from "./format";
import { Id } from "./parts";
import { search } from "./state";

const BLOCKED = "oncekeeper task list --state blocked";
const ID = /(k[0-9a-f]{32}|\d{1,19})/;
const PIECE = new RegExp(
  [
    /(?<value>(?<=\w=)"(?:[^"\\]|\\.)*")/.source, // a user's text, such as that of account="task 7", stays text
    /(?<day>\d{4}-\d\d-\d\d) (?<clock>\d\d:\d\d:\d\d\.\d{3}) UTC/.source,
    /(?<=: )(?<command>oncekeeper [a-z].*)$/.source,
    /`(?<quoted>[^`]+)`/.source,
    `(?<=\\b[Tt]ask )(?<id>${ID.source})(?![\\w-]|[.,]\\d)`,
    /(?<=^It was to start when )(?<ids>(?:[\dk][\da-f-]*(?:, | and )?)+)(?= (?:is|are) executed)/.source,
  ].join("|"),
  "g",
);

/** `of`: the task whose page this is. Its id is no link. */
export function Sentence({ text, of }: { text: string; of?: string }) {
  const pieces: ComponentChildren[] = [];
  let at = 0;
  for (const match of text.matchAll(PIECE)) {
    const { value, day, clock, command, quoted, id, ids = "" } = match.groups ?? {};
    const moment = `${day}T${clock}Z`;
    if (value || (id ? id === of : day && Number.isNaN(Date.parse(moment)))) continue;
    pieces.push(text.slice(at, match.index));
    if (day) pieces.push(<time title={fullTime(moment)}>{time(moment, 12)}</time>);
    else if (command === BLOCKED) pieces.push(<a class="link" href={`#/${search("state:blocked")}`}>view blocked tasks</a>);
    else if (command ?? quoted) pieces.push(<code>{command ?? quoted}</code>);
    else pieces.push(...(id ?? ids).split(ID).map((piece, index) => (index % 2 ? <Id id={piece} /> : piece)));
    at = match.index + match[0].length;
  }
  return (
    <>
      {pieces}
      {text.slice(at)}
    </>
  );
}
