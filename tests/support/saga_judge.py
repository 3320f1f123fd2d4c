"""Cancels and retries a drawn saga as a person does, and judges it by the lines that its steps have written."""

import re
from collections import Counter
from contextlib import suppress
from itertools import pairwise, takewhile

from oncekeeper import Refused, UnknownTask
from tests.support import drawn_sagas as sagas

RETRIES_MAX = 12


class SagaTrial:
    """``fence`` returns a number that each later claim exceeds. ``letters`` returns the texts of the dead letters
    that name a run, or of its children."""

    def __init__(self, seed, name, fence, letters):
        self.name = name
        self._fence = fence
        self._letters = letters
        self.declares, is_async, self.rounds = sagas.draw(seed)
        self._workflow = sagas.of_async if is_async else sagas.of_plain
        self.run = self._workflow.run(key=name)
        self.is_over = False
        self._retries = Counter()
        self._faults = []

    def submit(self):
        self._workflow.options(key=self.name).submit(self.name, self.declares, self.rounds)

    def cancel(self):
        with suppress(Refused):
            self.run.cancel()
            sagas.write(self.name, "cancel", self._fence())

    def retry(self):
        with suppress(Refused, UnknownTask):
            self.run.retry()

    def tend(self, is_idle=False):
        """Retries what has failed, and gives it up if that does not help. ``is_idle``: nothing else will happen."""
        runs = [*self._open_runs(self.run)]
        if any(self._delete_refused_call(info) for info in runs):
            return
        failed = [info for info in runs if info["state"] == "failed"]
        self.is_over = self.run.status() != "pending" and self.run.info()["is_over"]
        if is_idle and not self.is_over and not self._letters(self):
            self._faults.append(f"it waits unseen: {self.run.info()['summary']}")
            self.is_over = True
        for info in failed:
            run = self._workflow.run(info["id"])
            error = (info["id"], info["error"])
            self._retries[error] += 1
            with suppress(Refused):
                if self._retries[error] <= (RETRIES_MAX if "not undone" in error[1] else 3):
                    sagas.write(self.name, "retry", info["id"])
                    run.retry()
                else:
                    self.cancel() if run == self.run else run.cancel()

    def _delete_refused_call(self, info):
        """Does what the error advises, if the run has stopped before it calls an undo by hand."""
        call = re.search(r'it calls the undo .*"label":"(.*?)"', info["error"] or "")
        if call is None or info["state"] != "stopped":
            return False
        sagas.write(self.name, "deleted", call[1])
        with suppress(Refused):
            self._workflow.run(info["id"]).retry()
        return True

    def _open_runs(self, run):
        with suppress(UnknownTask):
            if not (info := run.info())["is_over"]:
                yield info
                for row in info["timeline"]:
                    if row["kind"] == "child" and row["ended"] is None:
                        yield from self._open_runs(self._workflow.run(row["task"]))

    def faults(self):
        if not self.is_over:
            return [f"{self.name}: it has not ended: {self.run.info()['summary']}"]
        lines = sagas.lines_of(self.name)
        state = self.run.status()
        letters = self._letters(self)
        items = [item.value for item in self.run.stream()]
        faults = [
            *self._faults,
            *_repeats(lines),
            *_late_parcels(lines),
            *_late_attempts(lines, self.declares),
        ]
        faults += _declared(lines, state) if self.declares else _by_hand(lines, letters)
        faults += ["the stream has an item twice"] * (len(items) > len({*items}))
        faults += ["its failure has no dead letter"] * (state == "failed" and not letters)
        if _labels(lines, "cancel") and "cancelled" not in " ".join(self.run.info()["summary"]):
            faults += ["its summary hides the cancel"] * (state == "succeeded")
        return [f"{self.name}: {fault}" for fault in faults]


def _labels(lines, verb):
    return [line[1] for line in lines if line[0] == verb]


def _done_by_retry(lines):
    """The steps that have failed, and took effect after a retry, which counts the attempts from 1 again. If a
    worker dies before it has reported a failure, the step gets its next attempt without any retry."""
    for label in {*_labels(lines, "do")} & {*_labels(lines, "failed")}:
        attempts = [int(line[4]) for line in lines if line[:2] == ("try", label)]
        if any(later <= earlier for earlier, later in pairwise(attempts)):
            yield label


def _repeats(lines):
    for line, count in Counter(line for line in lines if line[0] in ("do", "undo")).items():
        if count > 1:
            yield f"an effect happened twice: {line}"
    for label, count in Counter(
        label for label, _ in {line[1:3] for line in lines if line[0] == "try"}
    ).items():
        if count > 1:
            yield f"a step has had two ids: {label}"
    for at, line in enumerate(lines):
        if line[0] == "undo" and ("do", line[1]) not in lines[:at]:
            yield f"a step was undone before it took effect: {line[1]}"
    for void in {*_labels(lines, "void")}:
        for label in _done_by_retry(lines):
            if label.startswith(void) and lines.index(("do", label)) > lines.index(("void", void)):
                yield f"a retry has started a step whose purpose was undone: {label}"


def _late_parcels(lines):
    """A retry that has come before the refund is as good as a slow first attempt."""
    for _, parcel, paid in {line for line in lines if line[0] == "withdrawn"}:
        refunds = [at for at, line in enumerate(lines) if line in (("refund", paid), ("undo", paid))]
        for label in _done_by_retry(lines) if refunds else ():
            is_late = label.startswith(parcel) and lines.index(("do", label)) > refunds[0]
            if is_late and not _labels(lines[lines.index(("failed", label)) : refunds[0]], "retry"):
                yield f"a retry has started a step after its refund: {label}"


def _late_attempts(lines, declares):
    """A function without undos may go on after it has caught its first cancel, as in release 0.3.0."""
    cancels = [at for at, line in enumerate(lines) if line[0] == "cancel"]
    counted = cancels[1:] if not declares and _labels(lines, "swallowed") else cancels
    for at in counted[:1]:
        for line in lines[at:]:
            is_late = line[0] == "try" and int(line[3]) > int(lines[at][1]) and not line[1].startswith("undo")
            # Without declared undos, nothing tells a charge that dunning has begun from a clean-up.
            if is_late and (declares or ("woke", line[1]) not in lines[:at]):
                yield f"an attempt has started after the cancel: {line[1]}"


def _declared(lines, state):
    done = _labels(lines, "do")
    undone = _labels(lines, "undo")
    blocks = _labels(lines, "undone")
    final = max(_labels(lines, "final"), default="")
    for label in done:
        # A child that has failed has undone its steps, also if its parent has caught that.
        if label not in undone and state != "succeeded" and label > final:
            yield f"the run has {state}, and a step is not undone: {label}"
    for at, line in enumerate(lines):
        is_final = line[0] == "undo" and any(line[1] < each for each in _labels(lines[:at], "final"))
        if is_final and not _may_undo_itself(lines, line[1]):
            yield f"a final step was undone: {line[1]}"
        for label in (each for each in done if line[0] == "undone" and each.startswith(line[1])):
            if ("undo", label) not in lines[:at]:
                yield f"a block has raised before its step was undone: {label}"
    has_failure = blocks or any(line[0] in ("failed", "swallowed", "withdrawn") for line in lines)
    if state == "succeeded" and undone and not has_failure:
        yield f"the run has succeeded, and steps are undone: {undone}"
    place = {line: at for at, line in enumerate(lines)}
    in_turn = [label for label in done if "p" not in label and label in undone]
    for at, first in enumerate(in_turn):
        for second in in_turn[at + 1 :]:
            if place["do", second] < place["undo", first] < place["undo", second]:
                yield f"{first} was undone before {second}"
    for label in {*_labels(lines, "rent")} - {*_labels(lines, "release")}:
        yield f"a shielded clean-up has not run: {label}"


def _may_undo_itself(lines, label):
    """A child or a block may outlive a commit, if an error has ended the wait for it."""
    return "p" in label and any(line[0] in ("failed", "undone", "swallowed", "cancel") for line in lines)


def _by_hand(lines, letters):
    """Only a failed undo or a second cancel may leave a clean-up to a person."""
    due = {label for label in _labels(lines, "do") if label.endswith("h.")} - {*_labels(lines, "kept")}
    lost = (due - {*_labels(lines, "undo")}) | ({*_labels(lines, "rent")} - {*_labels(lines, "release")})
    # A function that nobody has cancelled may catch the failure of its own undo, like that of any step.
    before = [*takewhile(lambda line: line[0] != "cancel", lines)]
    catchers = tuple(_labels(lines, "caught") + _labels(lines, "swallowed"))
    lost = {each for each in lost if not (("failed", f"undo-{each}") in before and each.startswith(catchers))}
    has_failed_undo = any(label.startswith("undo") for label in _labels(lines, "failed"))
    if lost and not (has_failed_undo and any("unbook" in each for each in letters)):
        yield f"a clean-up is lost{' with a dead letter' if letters else ''}: {sorted(lost)}"
    for label in _labels(lines, "do"):
        tries = [line for line in lines if line[:2] == ("try", label)]
        if ("unsure", label) in lines and len(tries) == 1 and not any("unsurely" in each for each in letters):
            yield f"a step that took effect was taken for not started: {label}"
