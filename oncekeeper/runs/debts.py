"""The undos that a run owes if it fails or is cancelled, as its history adds up to them (no I/O).

A step's undo becomes a *debt* when the step takes effect. It stays one until the undo has succeeded, or the
function has made the step final. A child that succeeds hands its debts to its parent. A restart keeps them.

The function may call an undo by hand: before its run does, after it, or in a child. So a run also remembers the
undos that are *done*, until such a call or a debt of its parent has been set off against them. A child
*inherits* those that its parent has done, and tells its parent which of them it has spent. After a commit of the
whole run, a call is new work.

A run that does not know of an undo may take its step again, and commit. Nobody hands that step over, so the undo
may be *stale*: a call by hand may be needed after all. The history cannot tell, so a person hears of that call.

A run learns what a child owes only when that child ends. If the function has called the same undo by hand in the
meantime, nothing tells whether that call came before the child's step or after it. To set it off could lose an
undo. So the debt is paid, and a person hears that the undo may have run twice.

That memory has limits. Of the undos beyond them, a run keeps only the handler: they are *forgotten*. It stops
before a call that may repeat one.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from itertools import chain, takewhile
from typing import Final, NamedTuple

import msgspec

from oncekeeper.runs import entries as e
from oncekeeper.runs.run_step import DebtKey, RunStep

DONE_MAX: Final = 1_000
DONE_BYTES_MAX: Final = 1 << 18
"""A run remembers so many undos that are done, and passes on so many bytes of them. The newest ones count."""

OF_PARENT: Final = "^"
_fields_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class _CallByHand(NamedTuple):
    call: e.DoneUndo
    serial: int
    """That of its step, or of the child that has made it."""
    last_serial: int
    """That of the newest step when the run learnt of the call. Later children have begun after it."""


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
        self._without_body: dict[str, e.DoneUndo] = {}
        """Those that are forgotten or spent. They are few and short, so no limit drops them."""
        self.repeated: list[e.DoneUndo] = []
        """These may have run twice: by hand and for a debt, in two runs that were open at the same time."""
        self._unmatched: list[_CallByHand] = []
        """The calls by hand that have paid no debt, the oldest first."""
        self._stale_serial = 0
        """The undos of the steps and children up to this one may be stale as soon as they are done. While they were
        open, this run or another child has made steps final."""
        self._heard: set[str] = set()  # a child that is retried tells the same undos again
        self._steps = steps
        self._is_sorted = True

    def copy_for(self, steps: dict[int, RunStep]) -> RunDebts:
        other = copy.copy(self)
        other.owed = dict(self.owed)
        other.payers = dict(self.payers)
        other.done = dict(self.done)
        other._without_body = dict(self._without_body)
        other.repeated = [*self.repeated]
        other._unmatched = [*self._unmatched]
        other._heard = {*self._heard}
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

    def called_by_hand(self, step: RunStep, offer: e.MayRepayParent) -> None:
        step.offer = offer
        self._note_unmatched(e.DoneUndo("", offer.handler, offer.body, by_hand=True), offer.serial)

    def _note_unmatched(self, call: e.DoneUndo, serial: int) -> None:
        self._unmatched.append(_CallByHand(call, serial, next(reversed(self._steps))))

    def _take_call_beside(self, child: int, undo: e.Undo | e.DoneUndo) -> bool:
        """Returns whether this undo of a child was called by hand while the child was open. A call counts once."""
        is_forgotten = isinstance(undo, e.DoneUndo) and undo.is_forgotten
        for each in takewhile(lambda each: each.last_serial >= child, reversed(self._unmatched)):
            step = self._steps[each.serial]
            is_void = step.called.kind != "child" and (step.has_failed or step.undo or step.repays)
            if each.serial == child or is_void or each.call.handler != undo.handler:
                continue
            if is_forgotten or _is_call_of(each.call, undo):
                self._unmatched.remove(each)
                return True
        return False

    def ended(self, step: RunStep) -> None:
        assert step.finished is not None
        self._repay(step)
        serial = step.called.serial
        is_stale = serial <= self._stale_serial
        if step.finished.outcome.staying:
            self._doubt_all_but(step.finished.outcome.done)
        for done in step.finished.outcome.done:
            if done.is_spent:
                self.spend(done.name.removeprefix(OF_PARENT))
            elif not done.name.startswith(OF_PARENT):
                heard = msgspec.structs.replace(
                    done, name=f"{serial}/{done.name}", may_be_stale=is_stale or done.may_be_stale
                )
                self._hear(heard, serial)
        if step.undo is None or self.is_final(step):
            self._offer(step)
        undos = tuple(
            msgspec.structs.replace(undo, may_repeat=True) if self._take_call_beside(serial, undo) else undo
            for undo in step.finished.outcome.undos
        )
        if step.undo and (step.took_effect or (step.may_have_run and step.undo.result == "optional")):
            undos = (step.undo,)
        self.is_declared |= bool(undos)
        for undo in undos if self.done else ():
            self._spend_equal(_with_result(undo, step.finished))
        if not self.is_final(step):
            self.owed.update(((step.called.serial, at), undo) for at, undo in enumerate(undos))

    def _doubt_all_but(self, of_child: Iterable[e.DoneUndo]) -> None:
        """A child has made steps final. It has told if they take back one of the undos that it knew to its end.
        All others may be stale."""
        known = {each.name for each in of_child if not each.may_be_stale}
        for name, done in self.done.items():
            if not (done.may_be_stale or OF_PARENT + name in known):
                self.done[name] = msgspec.structs.replace(done, may_be_stale=True)
        self._stale_serial = next(reversed(self._steps))

    def _offer(self, step: RunStep) -> None:
        """A child's step may pay a debt of its parent. Call it only if the step will not be undone itself."""
        if (offer := step.offer) is not None and step.took_effect and step.repays is None:
            self.remember(e.DoneUndo(str(step.called.serial), offer.handler, offer.body, by_hand=True))

    def _repay(self, step: RunStep) -> None:
        if step.repays is None or not step.took_effect:
            return
        if step.repays in self.owed and not step.position:
            called = step.called
            is_stale = called.serial <= self._stale_serial
            done = e.DoneUndo(str(called.serial), called.handler, called.body, may_be_stale=is_stale)
            self.remember(done)
            if self.owed[step.repays].may_repeat:
                self.repeated.append(done)
        self._settle(step.repays)

    def _settle(self, key: DebtKey) -> None:
        self.owed.pop(key, None)
        if key[0]:
            self._steps[key[0]].is_settled = True
            self._steps[key[0]].is_undone = True

    def remember(self, done: e.DoneUndo) -> None:
        if done.is_forgotten:
            done = _forgotten(done)  # those of all children get one name
        (self._without_body if done.is_forgotten or done.is_spent else self.done)[done.name] = done
        if len(self.done) > DONE_MAX:
            oldest = self.done.pop(next(iter(self.done)))
            if not oldest.is_before_commit:
                self.remember(_forgotten(oldest))

    def spend(self, name: str) -> None:
        """From now on, a call of this undo is no repetition."""
        self.done.pop(name, None)
        if name.startswith(OF_PARENT):
            self.remember(e.DoneUndo(name, "", e.NULL, is_spent=True))

    def _spend_equal(self, undo: e.Undo | None) -> None:
        """The same step has taken effect once more, so a call of its undo is no repetition."""
        for done in [*self.unspent()]:
            if undo and (done.handler, done.body) == (undo.handler, undo.body):
                self.spend(done.name)

    def _hear(self, done: e.DoneUndo, child: int) -> None:
        if done.is_forgotten:
            self._hear_forgotten(done, child)
            return
        if done.name in self._heard:
            return
        self._heard.add(done.name)
        if not done.by_hand:
            if self._take_call_beside(child, done):
                self.repeated.append(done)
            self.remember(done)
            return
        # The child may have ended after the run had begun that undo itself.
        owed = (
            key for key in self.newest_first() if key[0] != child and _is_call_of(done, self.complete(key))
        )
        key = next(owed, None)
        paid = next((each for each in self.paid() if _is_call_of(done, each)), None)
        if key is not None:
            if self.payers.get(key) and not self._steps[self.payers[key]].has_failed:
                self.repeated.append(done)
            self._settle(key)
        elif paid is not None:
            self.repeated.append(paid)
            self.spend(paid.name)
        else:
            if self.has_forgotten(done.handler):
                self.repeated.append(done)
            self._note_unmatched(done, child)
            self.remember(done)

    def _hear_forgotten(self, done: e.DoneUndo, child: int) -> None:
        if done.by_hand:
            keys = [
                key for key, undo in self.owed.items() if key[0] != child and undo.handler == done.handler
            ]
            for key in keys:
                self.owed[key] = msgspec.structs.replace(self.owed[key], may_be_done=True)
            is_paid = any(each.handler == done.handler for each in self.paid())
            if is_paid or any(key in self.payers for key in keys):
                self.repeated.append(done)
        elif self._take_call_beside(child, done):
            self.repeated.append(done)
        self.remember(done)

    def retried(self, step: RunStep) -> None:
        self.owed.pop((step.called.serial, 0), None)

    def commit(self, made: e.MadeFinal, last_serial: int) -> None:
        keys = self.owed if made.steps is None else ((serial, 0) for serial in made.steps)
        owing = [self._steps[key[0]] for key in keys if key[0] and key in self.owed]
        self._make_final(made, last_serial)
        for step in filter(self.is_final, owing):
            self._stale_serial = last_serial
            self._offer(step)

    def _make_final(self, made: e.MadeFinal, last_serial: int) -> None:
        if made.steps is None:
            for done in [*self.paid()]:
                if done.is_forgotten:
                    del self._without_body[done.name]
                elif done.name.startswith(OF_PARENT):
                    self.done[done.name] = msgspec.structs.replace(done, is_before_commit=True)
                else:
                    del self.done[done.name]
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

    def unspent(self) -> Iterator[e.DoneUndo]:
        """Yields the undos that a call by hand would repeat, here or in a parent: the newest first, and then the
        forgotten ones."""
        known = chain(reversed(self.done.values()), self._without_body.values())
        return (each for each in known if not (each.by_hand or each.is_spent))

    def paid(self) -> Iterator[e.DoneUndo]:
        """Yields those of them that a call in this run would repeat."""
        return (each for each in self.unspent() if not each.is_before_commit)

    def has_forgotten(self, handler: str) -> bool:
        """Whether a call of this handler by hand may repeat an undo, whatever its arguments are."""
        return any(each.is_forgotten and each.handler == handler for each in self.paid())

    def inheritance(self, cleans_up: bool, may_be_stale: bool) -> tuple[e.DoneUndo, ...]:
        """Returns what a child that starts now must know of the undos that are done. ``may_be_stale``: another
        child may have taken their steps again."""
        return tuple(
            msgspec.structs.replace(
                each,
                name=OF_PARENT + each.name,
                is_for_clean_up=cleans_up or each.is_for_clean_up,
                may_be_stale=may_be_stale or each.may_be_stale,
            )
            for each in self.to_pass_on()
            if not (each.by_hand or each.is_spent)
        )

    def to_pass_on(self) -> tuple[e.DoneUndo, ...]:
        """Returns what a parent, or the next round, must know of the undos that are done."""
        newest: list[e.DoneUndo] = []
        without_body = dict(self._without_body)
        size = 0
        for done in reversed(self.done.values()):
            size += len(done.body)
            if size <= DONE_BYTES_MAX:
                newest.append(done)
            elif not done.is_before_commit:
                forgotten = _forgotten(done)
                without_body[forgotten.name] = forgotten
        return (*reversed(newest), *without_body.values())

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
    """Returns what stands for this undo, and for all others of its handler and kind."""
    owner = OF_PARENT if done.name.startswith(OF_PARENT) else ""
    name = f"{owner}{done.handler}{' by hand' * done.by_hand}"
    return e.DoneUndo(name, done.handler, e.NULL, done.by_hand, is_forgotten=True)


def _with_result(undo: e.Undo, finished: e.Finished | None) -> e.Undo | None:
    if undo.result == "none":
        return undo
    fields = _fields_of(undo.body)
    if finished is not None and finished.outcome.state == "succeeded":
        fields["result"] = finished.outcome.result
    elif undo.result == "needed":
        return None
    return msgspec.structs.replace(undo, body=msgspec.Raw(e.encode(fields)), result="none")


def _is_call_of(done: e.DoneUndo, undo: e.Undo | e.DoneUndo | None) -> bool:
    """``done`` also has the defaults of the parameters that the step does not fill."""
    if undo is None or undo.handler != done.handler or undo.body == e.NULL:
        return False
    given = msgspec.json.decode(done.body)
    needed = msgspec.json.decode(undo.body)
    return all(name in given and given[name] == value for name, value in needed.items())
