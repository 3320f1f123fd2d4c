"""Converts proposals and their answers to one Operation for each task."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

import msgspec

from oncekeeper.chaos.recording.events import Operation
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Answer, Answered, Outcome


class Call(msgspec.Struct, frozen=True):
    """A proposal that was not answered yet."""

    process: str
    op: int
    called_ns: int
    commands: Sequence[c.Command]


def unanswered(call: Call) -> Iterator[Operation]:
    for command in call.commands:
        yield from _asked(call, command)


def answered(call: Call, returned_ns: int, index: int, answers: Sequence[Answer]) -> Iterator[Operation]:
    """Yields the operations of an answered proposal. ``answers`` has the same order as its commands. Rejected
    commands are left out, because they changed nothing."""
    for command, answer in zip(call.commands, answers, strict=True):
        if not isinstance(answer, Answered):
            continue
        asked = _asked(call, command)
        for span in answer.spans:
            for each in itertools.islice(asked, span.count):
                yield Operation(
                    each.process,
                    each.op,
                    each.kind,
                    each.id,
                    each.session,
                    each.called_ns,
                    returned_ns,
                    each.fence or (span.fence if span.outcome is Outcome.GRANTED else 0),
                    each.result,
                    span.outcome,
                    index,
                    each.lease,
                )


def _asked(call: Call, command: c.Command) -> Iterator[Operation]:
    process = call.process
    op = call.op
    called_ns = call.called_ns
    match command:
        case c.Claim(session, ids, lease=lease):
            for task_id in ids:
                yield Operation(process, op, "CLAIM", task_id, session, called_ns, lease=lease)
        case c.Settle(session, settlements):
            for each in settlements:
                for task_id in each.ids:
                    yield Operation(
                        process, op, "SETTLE", task_id, session, called_ns, 0, each.fence, each.result
                    )
        case c.Rule(ids=ids, verdict=verdict, fence=fence):
            for task_id in ids:
                yield Operation(process, op, "RULE", task_id, 0, called_ns, 0, fence, verdict)
        case c.Cancel(ids) | c.Revive(ids) | c.Hold(ids):
            for task_id in ids:
                yield Operation(process, op, type(command).__name__.upper(), task_id, 0, called_ns)
        case _:
            pass
