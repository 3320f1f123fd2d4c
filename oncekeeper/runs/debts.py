"""The undos that a run owes if it fails or is cancelled, as its history adds up to them (pure).

A step's undo becomes a *debt* when the step takes effect. It stays one until the undo has succeeded, or the
function has made the step final. A child that succeeds hands its debts to its parent. A restart keeps them.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from oncekeeper.runs import entries as e
from oncekeeper.runs.run_step import DebtKey, RunStep

_fields_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class RunDebts:
    def __init__(self, steps: Mapping[int, RunStep], earlier: Iterable[e.Undo] = ()) -> None:
        self.owed: dict[DebtKey, e.Undo] = {(0, at): undo for at, undo in enumerate(earlier)}
        self.payers: dict[DebtKey, int] = {}
        """The serial of the last step that was started to pay a debt."""
        self.final_serial = 0
        """The steps up to this one are final."""
        self.is_declared = bool(self.owed)
        """Whether the run has shown that its code says what undoes."""
        self._steps = steps
        self._is_sorted = True

    def copy_for(self, steps: Mapping[int, RunStep]) -> RunDebts:
        other = copy.copy(self)
        other.owed = dict(self.owed)
        other.payers = dict(self.payers)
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
        undos = step.finished.outcome.undos
        if step.undo and (step.took_effect or (step.may_have_run and step.undo.result == "optional")):
            undos = (step.undo,)
        self.is_declared |= bool(undos)
        if not self.is_final(step):
            self.owed.update(((step.called.serial, at), undo) for at, undo in enumerate(undos))

    def _repay(self, step: RunStep) -> None:
        if step.repays is not None and step.took_effect:
            self.owed.pop(step.repays, None)
            if step.repays[0]:
                self._steps[step.repays[0]].is_settled = True

    def retried(self, step: RunStep) -> None:
        self.owed.pop((step.called.serial, 0), None)

    def commit(self, serials: Collection[int] | None, last_serial: int) -> None:
        """``serials``: None for all steps so far."""
        self.is_declared = True
        if serials is None:
            self.final_serial = last_serial
            self.owed.clear()
            return
        for serial in serials:
            step = self._steps[serial]
            step.is_settled = True
            for at in range(len(step.finished.outcome.undos) or 1) if step.finished else ():
                self.owed.pop((serial, at), None)

    # --- questions ----------------------------------------------------------------------------------------------

    def is_final(self, step: RunStep) -> bool:
        return step.is_settled or step.called.serial <= self.final_serial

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
        if undo.result == "none":
            return undo
        finished, fields = self._steps[key[0]].finished, _fields_of(undo.body)
        if finished is not None and finished.outcome.state == "succeeded":
            fields["result"] = finished.outcome.result
        elif undo.result == "needed":
            return None
        return msgspec.structs.replace(undo, body=msgspec.Raw(e.encode(fields)), result="none")
