// What people have written down about the causes of failures, for everybody who uses this console.
import { useState } from "preact/hooks";
import { get } from "./api";
import { Ago, Act, type Asked, filled, useAsked } from "./parts";
import { act } from "./state";

const AGAIN_MS = 5000;
const CHARS_MAX = 500;

interface Note {
  text: string;
  by: string;
  at_ms: number;
}

export type Notes = Asked<{ notes: Record<string, Note> }>;

export const useNotes = (): Notes => useAsked(() => get<{ notes: Record<string, Note> }>("v1/notes"), "notes", AGAIN_MS);

export function NoteOn({ cause, notes }: { cause: string | null; notes: Notes }) {
  const note = cause ? notes.value?.notes[cause] : undefined;
  return note ? (
    <span class="note">
      {note.text}{" "}
      <span class="soft">
        {note.by}, <Ago at={note.at_ms} />
      </span>
    </span>
  ) : null;
}

/** The note on a cause, and a button to write or change it. */
export function EditNote({ cause, title, notes }: { cause: string; title: string; notes: Notes }) {
  const [isWriting, setWriting] = useState(false);
  const before = notes.value?.notes[cause]?.text ?? "";
  const save = async (event: SubmitEvent) => {
    if (!(await act("v1/notes", "", { cause, title, ...filled(event) }))) return;
    setWriting(false);
    notes.again();
  };
  if (!isWriting) {
    return (
      <Act onClick={() => setWriting(true)} hint="Everybody who uses this console sees the note">
        {before ? "Edit note…" : "Add note…"}
      </Act>
    );
  }
  return (
    <form class="note-form" onSubmit={save} onClick={(event) => event.stopPropagation()}>
      <input
        name="text"
        aria-label={`Note on ${title}`}
        placeholder="Type a note, and press Enter"
        maxLength={CHARS_MAX}
        autocomplete="off"
        defaultValue={before}
        ref={(box) => box?.focus()}
        onKeyDown={(event) => event.key === "Escape" && setWriting(false)}
      />
    </form>
  );
}
