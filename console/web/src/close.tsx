// Closing dead letters cannot be undone, so the page asks first, and takes a reason.
import { useState } from "preact/hooks";
import { counted } from "./format";
import { Act } from "./parts";
import { many, reason as reasonOf, tell } from "./state";

export const FOR_GOOD =
  "Closed dead letters count as cancelled, and cannot be retried. Tasks that are blocked by “after” will never run. The next task of an ordered value starts.";

export function ReasonInput({ value, set, hint = "Reason (optional)" }: { value: string; set: (text: string) => void; hint?: string }) {
  return (
    <input
      class="reason"
      aria-label="Reason"
      placeholder={hint}
      maxLength={500}
      autocomplete="off"
      value={value}
      onInput={(event) => set(event.currentTarget.value)}
    />
  );
}

export function CloseLetters({ ids, not, done }: { ids: string[]; not?: string | null; done: () => void }) {
  const [isAsking, ask] = useState(false);
  const [reason, setReason] = useState("");
  const close = async (event: SubmitEvent) => {
    event.preventDefault();
    ask(false);
    try {
      tell(await many(ids, "close", ["is closed", "are closed"], { reason: reason.trim() }));
      done();
    } catch (error) {
      tell(reasonOf(error), "failed");
    }
  };
  const show = (dialog: HTMLDialogElement | null) => {
    if (dialog && !dialog.open) queueMicrotask(() => dialog.isConnected && dialog.showModal());
  };
  return (
    <>
      <Act onClick={() => ask(true)} not={not} hint={FOR_GOOD}>
        Close…
      </Act>
      {isAsking && (
        // The keys of the page behind it must not retry or cancel these tasks meanwhile.
        <dialog class="card closing" aria-labelledby="closing" ref={show} onClose={() => ask(false)} onKeyDown={(event) => event.stopPropagation()}>
          <form onSubmit={close}>
            <h2 id="closing">Close {counted(ids.length, "dead letter")}?</h2>
            <p class="soft">{FOR_GOOD}</p>
            <ReasonInput value={reason} set={setReason} />
            <div class="acts">
              <button type="submit" class="act main">
                Close for good
              </button>
              <button type="button" class="act" onClick={() => ask(false)}>
                Back
              </button>
            </div>
          </form>
        </dialog>
      )}
    </>
  );
}
