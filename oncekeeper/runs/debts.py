"""The undos that a run owes if it fails or is cancelled, as its history adds up to them (no I/O).

A step's undo becomes a *debt* when the step takes effect. It stays one until the undo has succeeded, or the
function has made the step final. A child that succeeds hands its debts to its parent. A restart keeps them.

The function may call an undo by hand after the run or a child has called it (undo_notes.py). So a run also
remembers the undos that are *done*, until their step is taken again, or the whole run commits.

That memory has limits. Of the undos beyond them, a run keeps only the handler: they are *forgotten*. It stops
before a call that may repeat one.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from oncekeeper.runs import entries as e
from oncekeeper.runs.run_step import DebtKey, RunStep

DONE_MAX: Final = 1_000
DONE_BYTES_MAX: Final = 1 << 18
"""A run remembers so many undos that are done, and passes on so many bytes of them. The newest ones count."""

_fields_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class RunDebts:
    def __init__(self, steps: dict[int, RunStep], earlier: Iterable[e.Undo] = ()) -> None:
        self.owed: dict[DebtKey, e.Undo] = {(0, at): undo for at, undo in enumerate(earlier)}
        self.payers: dict[DebtKey, int] = {}
        """The serial of the last step that was started to pay a debt."""
        self.final_serial = 0
        """The steps up to this one are final."""
        self.left_out = frozenset[int]()
        """But not these, whose blocks were open in other coroutines."""
        self.final_earlier: tuple[e.Undo, ...] = ()
        """The undos from before the last restart that a commit has dropped."""
        self.is_declared = bool(self.owed)
        """Whether the run has shown that its code says what undoes."""
        self.done: dict[str, e.DoneUndo] = {}
        self._forgotten: dict[str, e.DoneUndo] = {}
        """One for each handler. They are few and short, so no limit drops them."""
        self._steps = steps
        self._is_sorted = True

    def copy_for(self, steps: dict[int, RunStep]) -> RunDebts:
        other = copy.copy(self)
        other.owed = dict(self.owed)
        other.payers = dict(self.payers)
        other.done = dict(self.done)
        other._forgotten = dict(self._forgotten)
        other._steps = steps
        return other

    # --- adding up ----------------------------------------------------------------------------------------------

    def declare(self, step: RunStep, undo: e.Undo) -> None:
        step.undo = undo
        self.is_declared = True
        if step.finished is not None:  # a deploy has added the undo
            self._is_sorted = False
            self.ended(step)

    def assign(self, step: RunStep, key: DebtKey) -> None:
        step.repays = key
        self.payers[key] = step.called.serial
        self._repay(step)

    def ended(self, step: RunStep) -> None:
        assert step.finished is not None
        self._repay(step)
        for done in step.finished.outcome.done:
            self.remember(msgspec.structs.replace(done, name=f"{step.called.serial}/{done.name}"))
        undos = step.finished.outcome.undos
        if step.undo and (step.took_effect or (step.may_have_run and step.undo.result == "optional")):
            undos = (step.undo,)
        self.is_declared |= bool(undos)
        for undo in undos if self.done else ():
            self._drop_equal(_with_result(undo, step.finished))
        if not self.is_final(step):
            self.owed.update(((step.called.serial, at), undo) for at, undo in enumerate(undos))

    def _repay(self, step: RunStep) -> None:
        if step.repays is None or not step.took_effect:
            return
        if step.repays in self.owed and not step.position:
            called = step.called
            self.remember(e.DoneUndo(str(called.serial), called.handler, called.body))
        self._settle(step.repays)

    def _settle(self, key: DebtKey) -> None:
        self.owed.pop(key, None)
        if key[0]:
            self._steps[key[0]].is_settled = True
            self._steps[key[0]].is_undone = True

    def remember(self, done: e.DoneUndo) -> None:
        if done.is_forgotten:
            self._forgotten[done.handler] = _forgotten(done)
            return
        self.done[done.name] = done
        if len(self.done) > DONE_MAX:
            self.remember(_forgotten(self.done.pop(next(iter(self.done)))))

    def _drop_equal(self, undo: e.Undo | None) -> None:
        """The same step has taken effect once more, so a call of its undo is no repetition."""
        for done in [*self.done.values()]:
            if undo and (done.handler, done.body) == (undo.handler, undo.body):
                del self.done[done.name]

    def retried(self, step: RunStep) -> None:
        self.owed.pop((step.called.serial, 0), None)

    def commit(self, made: e.MadeFinal, last_serial: int) -> None:
        if made.steps is None:
            self.done.clear()
            self._forgotten.clear()
            self.final_serial = last_serial
            self.left_out = frozenset(made.left_out)
            self.final_earlier += tuple(undo for key, undo in self.owed.items() if not key[0])
            self.owed = {key: undo for key, undo in self.owed.items() if key[0] in self.left_out}
            return
        for serial in made.steps:
            step = self._steps[serial]
            step.is_settled = True
            for at in range(len(step.finished.outcome.undos) or 1) if step.finished else ():
                self.owed.pop((serial, at), None)

    # --- questions ----------------------------------------------------------------------------------------------

    def is_final(self, step: RunStep) -> bool:
        serial = step.called.serial
        return step.is_settled or (serial <= self.final_serial and serial not in self.left_out)

    def has_forgotten(self, handler: str) -> bool:
        """Whether a call of this handler by hand may repeat an undo, whatever its arguments are."""
        return handler in self._forgotten

    def to_pass_on(self) -> tuple[e.DoneUndo, ...]:
        """Returns what a parent, or the next round, must know of the undos that are done."""
        newest: list[e.DoneUndo] = []
        forgotten = dict(self._forgotten)
        size = 0
        for done in reversed(self.done.values()):
            size += len(done.body)
            if size <= DONE_BYTES_MAX:
                newest.append(done)
            else:
                forgotten[done.handler] = _forgotten(done)
        return (*reversed(newest), *forgotten.values())

    def newest_first(self) -> Iterator[DebtKey]:
        if not self._is_sorted:
            self._is_sorted = True
            self.owed = dict(sorted(self.owed.items(), key=lambda item: self._order_of(item[0])))
        return reversed(self.owed)

    def _order_of(self, key: DebtKey) -> tuple[int, int]:
        return self._steps[key[0]].order if key[0] else -1, key[1]

    def complete(self, key: DebtKey) -> e.Undo | None:
        """Returns the undo with the step's result among its arguments; None if it needs that, and it is lost."""
        undo = self.owed[key]
        return _with_result(undo, self._steps[key[0]].finished if key[0] else None)


def _forgotten(done: e.DoneUndo) -> e.DoneUndo:
    """Returns what stands for this undo, and for all others of its handler."""
    return e.DoneUndo(done.handler, done.handler, e.NULL, is_forgotten=True)


def _with_result(undo: e.Undo, finished: e.Finished | None) -> e.Undo | None:
    if undo.result == "none":
        return undo
    fields = _fields_of(undo.body)
    if finished is not None and finished.outcome.state == "succeeded":
        fields["result"] = finished.outcome.result
    elif undo.result == "needed":
        return None
    return msgspec.structs.replace(undo, body=msgspec.Raw(e.encode(fields)), result="none")
