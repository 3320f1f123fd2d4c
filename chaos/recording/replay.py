"""Reads a copy of a node's Raft journal, and applies it to the ledger, to find out what was decided.

So the history does not depend on what the nodes report about themselves. It gets every claim, settlement, suspect,
testimony and resolution in Raft's order, and the digest that each replica must have had at each index.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from oncekeeper.chaos.recording import events as h
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span
from oncekeeper.raft.ledger.events import (
    Deleted,
    Effects,
    LettersClosed,
    MergeEnded,
    ReachChanged,
    Resolved,
    SessionClosed,
    SessionOpened,
    Suspected,
    TasksMerged,
    Testified,
)
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.messages import FOR_THE_MACHINE, TOKEN_END
from oncekeeper.raft.storage.journal import RaftJournal
from oncekeeper.raft.storage.recovery import SYNC_POINT_NAME


class Incomplete(Exception):
    """A snapshot has shortened the journal, so the first part of the history is missing."""


def entries_of(raft_dir: Path, cluster_id: str, after: int = 0) -> list[tuple[int, bytes | None]]:
    """Returns the index and the payload of each entry in a node's journal. The payload is None for an entry that is
    not for the ledger. Raises Incomplete if entries behind the index ``after`` are missing.

    The node may be running: its journal is copied first. An incomplete entry at the end of the copy is removed when
    it is opened.
    """
    with tempfile.TemporaryDirectory() as name:
        # Copy the sync point before the segments. The node goes on writing, and one that is newer than the copied
        # segment would look like lost entries.
        shutil.copyfile(raft_dir / "journal" / SYNC_POINT_NAME, Path(name, SYNC_POINT_NAME))
        others = shutil.ignore_patterns("*.lock", SYNC_POINT_NAME)
        shutil.copytree(raft_dir / "journal", name, ignore=others, dirs_exist_ok=True)
        journal = RaftJournal.open(name, cluster_id=cluster_id)
        try:
            entries = list(journal[:])
        finally:
            journal._destroy()
    if entries and entries[0][1] > max(1, after) + 1:
        raise Incomplete(f"{raft_dir}: the journal begins at index {entries[0][1]}")
    return [
        (index, command[TOKEN_END:] if command[0] in FOR_THE_MACHINE else None)
        for command, index, _ in entries
    ]


@dataclass
class Replay:
    """What the entries decided, the digests at the wanted indices, and the ledger at the end."""

    ledger: Ledger
    decisions: list[h.Decision] = field(default_factory=list)
    sessions: list[h.SessionChanged] = field(default_factory=list)
    digests: dict[int, str] = field(default_factory=dict)


def replay(
    entries: Iterable[tuple[int, bytes | None]], ledger: Ledger, *, upto: int, digests_at: Collection[int]
) -> Replay:
    """Applies the entries up to the index ``upto`` to the ledger."""
    found = Replay(ledger)
    for index, payload in entries:
        if index > upto:
            break
        if payload is not None:
            effects = found.ledger.apply(index, payload)
            if not effects.repeated:
                found.decisions += decisions_of(effects)
                found.sessions += sessions_of(effects)
        if index in digests_at:
            found.digests[index] = found.ledger.digest().hex()
    return found


def decisions_of(effects: Effects) -> Iterator[h.Decision]:
    index = effects.index
    for command, answer in zip(effects.proposal.commands, effects.answers, strict=True):
        if not isinstance(answer, Answered):
            continue
        match command:
            case c.Claim(session, ids, lease=lease):
                for part, span in _parts(ids, answer):
                    if span.outcome is Outcome.GRANTED:
                        for task_id in part:
                            yield h.Claimed(index, task_id, span.fence, span.detail, lease or session)
            case c.Settle(_, settlements):
                yield from _settled(index, settlements, answer)
            case c.Revive(ids):
                for part, span in _parts(ids, answer):
                    if span.outcome is Outcome.SETTLED:
                        yield from (h.Revived(index, task_id) for task_id in part)
            case c.Hold(ids, hold_ms):
                for part, span in _parts(ids, answer):
                    if span.outcome is Outcome.SETTLED:
                        yield from (h.Postponed(index, task_id, hold_ms) for task_id in part)
            case _:
                pass  # the ledger's events tell the rest
    # One proposal that cancels a task and revives it is a retry of a task that the ledger has forgotten.
    told = [command.ids for command in effects.proposal.commands if isinstance(command, c.Revive)]
    late = set(_late_debounced(effects.proposal))
    for event in effects.events:
        match event:
            case Suspected(ids, fence, node, incarnation, why):
                yield from (h.Suspected(index, task_id, fence, node, incarnation, why) for task_id in ids)
            case Testified(ids, fence, node, fact):
                yield from (h.Testified(index, task_id, fence, node, fact) for task_id in ids)
            case Resolved(ids, fence, verdict, by, _):
                yield from (h.Ruled(index, task_id, fence, verdict, by) for task_id in ids)
            case LettersClosed(ids):
                yield from (h.Closed(index, task_id) for task_id in ids)
            case Deleted(ids) if ids not in told:
                yield from (h.Cancelled(index, task_id) for task_id in ids)
            case TasksMerged(ids, into, had_permit):
                for task_id in ids:
                    is_late = (task_id in late and not had_permit) or _was_in_doubt(effects, task_id)
                    yield h.Merged(index, task_id, into, is_late=is_late)
            case MergeEnded(ids, into, _, is_executed):
                yield from (h.MergeEnded(index, task_id, into, is_executed) for task_id in ids)
                told.append(ids)  # the event Deleted may follow
            case _:
                pass


def _was_in_doubt(effects: Effects, task_id: TaskId) -> bool:
    return any(type(event) is Resolved and task_id in event.ids for event in effects.events)


def _late_debounced(proposal: c.Proposal) -> Iterator[TaskId]:
    for command in proposal.commands:
        if isinstance(command, c.Admit) and command.rule.debounce_ms:
            submits = zip(command.ids, command.submits, strict=False)  # older nodes send none
            yield from (task_id for task_id, submit in submits if submit.has_waited or submit.has_moved)


def sessions_of(effects: Effects) -> Iterator[h.SessionChanged]:
    for event in effects.events:
        if isinstance(event, SessionOpened):
            yield h.SessionChanged(effects.index, event.session, event.node, event.incarnation)
        elif isinstance(event, SessionClosed):
            yield h.SessionChanged(effects.index, event.session, event.node, event.incarnation, event.why)
        elif isinstance(event, ReachChanged):
            why = "absent" if event.is_absent else "back"
            yield h.SessionChanged(effects.index, event.session, event.node, event.incarnation, why)


def _settled(index: int, settlements: tuple[c.Settlement, ...], answer: Answered) -> Iterator[h.Settled]:
    every = [(settlement, task_id) for settlement in settlements for task_id in settlement.ids]
    at = 0
    for span in answer.spans:
        for settlement, task_id in every[at : at + span.count]:
            # LAPSED: the session had ended, so the settlement counted as testimony.
            if span.outcome in (Outcome.SETTLED, Outcome.LAPSED):
                yield h.Settled(index, task_id, settlement.fence, settlement.result)
        at += span.count


def _parts(ids: Ids, answer: Answered) -> Iterator[tuple[Ids, Span]]:
    at = 0
    for span in answer.spans:
        yield ids.part(at, span.count), span
        at += span.count
