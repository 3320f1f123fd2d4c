"""Reads ``history.jsonl`` in format 1, which release 107214b7 writes.

In that format all lines have the same fields, and an operation has one line for its call and one for its answer.
The format has neither the sessions, nor the index at which an operation was answered. So its answers are judged by
a search (chaos/invariants/order_search.py).
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from oncekeeper.chaos.recording import events as h
from oncekeeper.dedup.ids import parse_id
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Fact, Result, Verdict


class FirstFormatLine(msgspec.Struct, frozen=True):
    t_ns: int
    process: str
    kind: str
    phase: str = ""
    id: str = ""
    fence: int = 0
    index: int = 0
    outcome: str = ""
    op: int = 0
    session: int = 0
    attempt: int = 0
    incarnation: int = 0
    node: str = ""
    by: str = ""
    policy: str = ""
    pid: int = 0
    term: int = 0
    partition: int = -1
    offset: int = -1
    due_ns: int = 0
    until_ns: int = 0
    where: tuple[str, ...] = ()
    counts: dict[str, int] = {}


def events_of(lines: Iterable[FirstFormatLine], history: h.History) -> Iterable[h.HistoryEvent]:
    """Yields the events in these lines. Stores the facts that are not events directly in ``history``."""
    calls: dict[tuple[str, str, int, str], FirstFormatLine] = {}
    for line in lines:
        operation = line.process, line.kind, line.op, line.id
        if line.phase == "call":
            calls[operation] = line
        elif line.phase == "return":
            yield _operation(calls.pop(operation), line)
        elif line.kind == "ASIDE":
            history.parked.add(parse_id(line.id))
        elif line.kind == "SINK":
            history.sink_is_exact = line.outcome == "exact"
        else:
            yield _decision(line) if line.process == "ledger" else _observed(line)
    yield from (_operation(call, None) for call in calls.values())


def _operation(call: FirstFormatLine, answer: FirstFormatLine | None) -> h.Operation:
    return h.Operation(
        call.process,
        call.op,
        call.kind,
        parse_id(call.id),
        call.session,
        call.t_ns,
        returned_ns=answer.t_ns if answer else 0,
        fence=(answer or call).fence,
        result=Result[call.by.upper()] if call.by else None,
        outcome=Outcome[answer.outcome.upper()] if answer else None,
    )


def _decision(line: FirstFormatLine) -> h.Decision:
    about = (line.index, parse_id(line.id))
    word = line.outcome.upper()
    match line.kind:
        case "CLAIM":
            return h.Claimed(*about, line.fence, line.attempt, line.session, line.t_ns)
        case "SETTLE" | "DEAD":
            return h.Settled(*about, line.fence, Result[word], line.t_ns)
        case "SUSPECT":
            return h.Suspected(*about, line.fence, line.node, line.incarnation, line.outcome, line.t_ns)
        case "TESTIMONY":
            return h.Testified(*about, line.fence, line.node, Fact[word], line.t_ns)
        case "RULE":
            return h.Ruled(*about, line.fence, Verdict[word], line.by, line.t_ns)
        case "CANCEL":
            return h.Cancelled(*about, line.t_ns)
        case "REVIVE":
            return h.Revived(*about, line.t_ns)
    raise ValueError(f"kind={line.kind!r} is no decision of the ledger")


def _observed(line: FirstFormatLine) -> h.HistoryEvent:
    t_ns = line.t_ns
    counts = line.counts
    match line.kind:
        case "SUBMIT" if line.outcome == "failed":
            return h.SubmitFailed(t_ns, line.by)
        case "SUBMIT":
            return h.Submitted(parse_id(line.id), line.policy, line.outcome == "ok", t_ns, line.due_ns)
        case "CANCEL":
            return h.CancelTold(parse_id(line.id), t_ns)
        case "START":
            return h.Started(parse_id(line.id), line.fence, line.pid, t_ns)
        case "EFFECT":
            return h.Effect(parse_id(line.id), line.fence, line.pid, t_ns)
        case "LEASE":
            return h.Lease(t_ns, line.process, line.session, line.until_ns)
        case "PLACED":
            return h.Placed(line.partition, line.offset, parse_id(line.id))
        case "COMMIT":
            return h.Position(line.partition, line.offset, t_ns)
        case "DIGEST":
            return h.Digest(line.process, line.index, line.outcome, t_ns)
        case "FAULT" | "HEAL":
            return h.Fault(t_ns, line.kind, line.outcome, line.where)
        case "LEADER":
            return h.Led(t_ns, line.process, line.term, line.outcome == "leads")
        case "MEMORY":
            return h.Memory(t_ns, line.process, counts["bytes"])
        case "PROMISE":
            return h.Promise(t_ns, counts["within_ns"], counts["tasks"], counts["bytes"])
        case "COUNTED":
            return h.Counted(**counts)
        case "KEPT":
            return h.Kept(**counts)
    raise ValueError(f"kind={line.kind!r} is no event of a history")
