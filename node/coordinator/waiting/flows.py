"""Keeps the dependents of flows while their flows are walked, and remembers what the walks have found (no I/O).

A *flow* is a task with all that it has submitted, and that those have submitted in turn. Its *dependents* wait
until all of these have ended. The log lists the tasks that each task has submitted, its *children*. A *walk*
follows these lists, to find a task that has not ended. It works in *rounds*. A round does not follow the list of a
task that has not ended; a later round goes on from there. The request WalkFlows asks for one round of each of
several flows. A task's state is in the *ledger* (the cluster's replicated record of tasks). A *piece* is some
neighbouring dependents of one batch.

    a dependent is checked --flow's state unknown or out of date--> WalkFlows --> FlowsWalked --> checked again

Once the state is known, such a dependent waits for one task of the flow, as other dependents do
(node/coordinator/waiting/dependents.py). The walks need the log, so they run outside of the coordinator
(``FlowWalks``, node/effects/flow_reader.py).
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import islice, takewhile

import msgspec

from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, ids_of
from oncekeeper.log.children import Children, Listed
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import parents_in
from oncekeeper.node.coordinator.base.flow_walk import (
    STEP_IDS,
    Before,
    Flow,
    FlowState,
    FlowWalk,
    Round,
    before_in,
)
from oncekeeper.node.coordinator.base.messages import FlowsWalked, WalkFlows
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.raft.ledger.reads import LedgerReads

FRESH_MS = 10_000
"""A round stops when it has found STEP_IDS (1,024) tasks that have not ended, and so may miss a failure. Only a
*full* round is sure to look at all tasks. FRESH_MS has two uses:

- A round is full if the flow's last full round is this old, or it has had none.
- A dependent that is checked asks for a new round if the flow's last round, full or not, is this old. It does not
  if the flow is over without a failure.

Dependents in the store of waiting tasks are checked every 15 s (RELOAD_MS in node/coordinator/waiting/delays.py),
which is longer than FRESH_MS. So if nothing else causes a round, each such check causes a full one, which finds any
failure."""
KEPT_MS = 60_000
"""If a flow has had no round for so long, its state and its walk are forgotten at the next WalkFlows."""
FLOWS_AT_ONCE = 256  # in one WalkFlows


def flow_of(batch: TaskBatch) -> Flow | None:
    """Returns the flow for which the batch waits; None if it waits for none."""
    return Flow(batch.after, batch.if_fails) if parents_in(batch.after) else None


class Flows:
    def __init__(self, ledger: LedgerReads) -> None:
        self._ledger = ledger
        self._states: dict[Flow, tuple[int, FlowState]] = {}
        """For each flow: when its last round was answered (monotonic clock), and what it found. The oldest is
        first."""
        self._to_walk: dict[Flow, list[TaskSlice]] = {}
        """The flows for the next WalkFlows, each with the pieces that wait for it. A list may be empty, because
        node/coordinator/waiting/strays.py asks for rounds without adding a piece. That file keeps tasks in order
        across partitions. A task may overtake an earlier dependent only while the dependent's flow is not over, so
        that file needs the flow's state."""
        self._walking: dict[Flow, list[TaskSlice]] = {}
        """The same for the WalkFlows that is under way."""

    def state(self, flow: Flow) -> FlowState | None:
        """Returns what the last round has found. None: there was none, or it is forgotten."""
        return self._states[flow][1] if flow in self._states else None

    def before(self, flow: Flow, ids: Ids) -> Before | None:
        """Returns the task that these dependents wait for, and one that has failed; each is None if there is none.
        Their ``ids`` matter because dependents that are part of the flow do not wait for each other. Returns None
        if the flow must be walked first: nothing is known of it, or the ledger shows that it has changed."""
        state = self.state(flow)
        return None if state is None else before_in(self._ledger, state, flow.if_fails, ids)

    def holds(self, piece: TaskSlice, now_ms: int) -> bool:
        """If the piece waits for a flow that must be walked first, keeps it and returns True. ``walked`` gives it
        back."""
        if (flow := flow_of(piece.batch)) is None:
            return False
        before = self.before(flow, piece.ids)
        # (None, None): the flow is over and nothing has failed, which is final.
        if before is not None and (before == (None, None) or now_ms - self._states[flow][0] < FRESH_MS):
            return False
        piece.enter(SliceState.WALKING)
        self.ask_for(flow).append(piece)
        return True

    def ask_for(self, flow: Flow) -> list[TaskSlice]:
        """Asks for a round of the flow, unless one is under way. Returns the list of the pieces that wait for that
        round, to which the caller may add."""
        return (self._walking if flow in self._walking else self._to_walk).setdefault(flow, [])

    def walks(self) -> list[WalkFlows]:
        """Returns the request for the next rounds, if one is needed. Only one is under way at a time."""
        if self._walking or not self._to_walk:
            return []
        for flow in list(islice(self._to_walk, FLOWS_AT_ONCE)):
            self._walking[flow] = self._to_walk.pop(flow)
        return [WalkFlows(tuple(self._walking))]

    def walked(self, event: FlowsWalked, now_ms: int) -> list[TaskSlice]:
        """Notes what the rounds have found, and returns the pieces that have waited for them."""
        for flow, state in event.states.items():
            self._states.pop(flow, None)
            self._states[flow] = now_ms, state
        for flow in list(takewhile(lambda flow: now_ms - self._states[flow][0] > KEPT_MS, self._states)):
            del self._states[flow]
        walked = self._walking
        self._walking = {}
        return [piece for pieces in walked.values() for piece in pieces]

    def pieces(self) -> list[TaskSlice]:
        return [piece for some in (*self._to_walk.values(), *self._walking.values()) for piece in some]


class _Kept(msgspec.Struct):
    """A walk that has not yet seen all tasks of its flow executed."""

    walk: FlowWalk
    full_ms: int
    """When its last full round began (monotonic clock). Only a full round looks at every task that has not
    ended."""
    used_ms: int
    """When its last round began (monotonic clock)."""


class FlowWalks:
    """The walks of a node. Each goes on where it has stopped."""

    def __init__(self, ledger: LedgerReads) -> None:
        self._ledger = ledger
        self._kept: dict[Flow, _Kept] = {}
        """The walk of each flow that has a task which is not executed. A failed task counts, because a person may
        retry it. The walk that was used longest ago is first, and is dropped after KEPT_MS."""

    def rounds(self, effect: WalkFlows, now_ms: int) -> Generator[Ids, Children, FlowsWalked]:
        """Makes a round of each flow. Yields tasks whose children it needs, and the caller sends back what the log
        lists for them. Small flows share such a read."""
        for flow in list(takewhile(lambda flow: now_ms - self._kept[flow].used_ms > KEPT_MS, self._kept)):
            del self._kept[flow]
        states: dict[Flow, FlowState] = {}
        rounds = {flow: self._round(flow, now_ms) for flow in effect.flows}
        asked = {flow: next(each) for flow, each in rounds.items()}
        while asked:
            some, wanted = _first(asked)
            children = yield wanted
            for flow, its in _shared_out(children, some):
                try:
                    asked[flow] = rounds[flow].send(its)
                except StopIteration as end:
                    states[flow] = end.value
        return FlowsWalked(states)

    def _round(self, flow: Flow, now_ms: int) -> Round:
        kept = self._kept.pop(flow, None) or _Kept(FlowWalk(flow), now_ms - FRESH_MS, now_ms)
        if is_full := now_ms - kept.full_ms >= FRESH_MS:
            kept.full_ms = now_ms
        # ``rounds`` starts each round with ``next``, which would raise StopIteration if the round ended without
        # yielding. So always yield first, asking for no tasks.
        yield NO_IDS
        state = yield from kept.walk.round(self._ledger, is_full)
        if state.executed < state.tasks:
            self._kept[flow] = _Kept(kept.walk, kept.full_ms, now_ms)
        return state


def _first(asked: dict[Flow, Ids]) -> tuple[dict[Flow, Ids], Ids]:
    """Takes out the first flows, which together ask for about STEP_IDS tasks. Returns them, and these tasks."""
    some: dict[Flow, Ids] = {}
    wanted: dict[TaskId, None] = {}
    while asked and len(wanted) < STEP_IDS:
        flow = next(iter(asked))
        some[flow] = asked.pop(flow)
        wanted.update(dict.fromkeys(some[flow]))
    return some, ids_of(wanted)


def _shared_out(children: Children, asked: dict[Flow, Ids]) -> Sequence[tuple[Flow, Children]]:
    """Divides the answer to a shared read among the flows. Each gets the part about the tasks that it asked for,
    and about their *leads*. With the options ``unique`` and ``debounce``, a task may be merged into another one,
    its lead, which runs in its place."""
    lists: dict[TaskId, list[Listed]] = {}
    for each in children.listed:
        lists.setdefault(each.parent, []).append(each)
    unlisted = set(children.unlisted)
    shares = []
    for flow, ids in asked.items():
        parents = dict.fromkeys((*ids, *(children.leads[each] for each in ids if each in children.leads)))
        listed = [each for parent in parents for each in lists.get(parent, ())]
        shares.append((flow, Children(listed, [*filter(unlisted.__contains__, parents)])))
    return shares
