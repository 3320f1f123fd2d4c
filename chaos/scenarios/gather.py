"""Collects the history of a run from all of its sources, at the end, when all nodes run again."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from oncekeeper.chaos.harness.nodes import Nodes
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.operations import Call, answered, unanswered
from oncekeeper.chaos.recording.replay import Incomplete, entries_of, replay
from oncekeeper.chaos.workload.sink import CLOSED, EFFECT
from oncekeeper.dedup.executed import RETENTION_MS
from oncekeeper.dedup.ids import parse_id
from oncekeeper.log.plugins import open_place
from oncekeeper.log.port import Fetched, TaskLog
from oncekeeper.node.chaos_hooks import token_of
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.raft.ledger.answers import Answer, Answered, Outcome
from oncekeeper.raft.ledger.codec import CodecError, decode_proposal
from oncekeeper.raft.ledger.commands import Command
from oncekeeper.raft.ledger.ledger import Ledger

MS = 1_000_000
LOOKS = 3
READ_TASKS = 10_000
# The total delay of a handler's default retries: five retries, after 1, 2, 4, 8 and 16 seconds.
RETRIES_MS = 31_000
APPLIED = "replay of what was applied"

Entries = list[tuple[int, bytes | None]]


class Said(msgspec.Struct):
    """A line that node/chaos_hooks.py has written."""

    t_ns: int
    process: str
    kind: str
    op: int = 0
    index: int = 0
    session: int = 0
    stops_ms: int = 0
    until_ms: int = 0
    payload: bytes = b""
    commands: tuple[Command, ...] = ()
    answers: tuple[Answer, ...] = ()
    token: tuple[int, int] = (0, 0)


def gather(nodes: Nodes, status: dict[str, Any]) -> None:
    """Completes ``nodes.history``."""
    history = nodes.history
    tasks = status["tasks"]
    history.counted = h.Counted(tasks["executed"], tasks["dead"], tasks["cancelled"], tasks["suspect"])
    _sink(nodes)
    said = [line for node in nodes.ever_started for line in read_said(nodes.witness_path(node))]
    payloads = _payloads(history, said)
    history.operations = list(operations_of(said, payloads))
    history.leases = [
        h.Lease(each.t_ns, each.process, each.session, each.until_ms * MS, each.stops_ms * MS)
        for each in said
        if each.kind == "lease"
    ]
    _digests(nodes)
    settings = nodes.config()
    if settings.log == "embedded":
        tell_decisions(history, nodes.cluster, payloads)
    else:
        newest = max(each.index for each in history.digests)
        _tell_replay(history, APPLIED, _entries_in(payloads), Ledger(settings.bloom_seed), newest, payloads)
    tell_log(history, open_place(settings.log_place))
    history.kept = h.Kept(RETENTION_MS, settings.log_keep_ms, 0, RETRIES_MS)
    nodes.record_positions()


def _sink(nodes: Nodes) -> None:
    for moment in nodes.sink.read():
        task_id = parse_id(moment.id_text)
        if moment.what == EFFECT:
            nodes.history.effects.append(h.Effect(task_id, moment.fence, moment.pid, moment.t_ns))
        elif moment.what != CLOSED:
            nodes.history.starts.append(h.Started(task_id, moment.fence, moment.pid, moment.t_ns))


def read_said(path: Path) -> Iterator[Said]:
    """Yields what a node has written to the file that its setting ``record_history`` names."""
    decode = msgspec.json.Decoder(Said).decode
    if not path.exists():
        return
    with path.open("rb") as file:
        for line in file:
            try:
                yield decode(line)
            except msgspec.DecodeError:
                continue  # incomplete because of a full disk, so the history has a gap here


def applied_by(path: Path) -> set[int]:
    """Returns the indices of the entries that a node applied itself, without those that came with a snapshot."""
    return {each.index for each in read_said(path) if each.kind == "applied"}


def heard(nodes: Nodes) -> set[Outcome]:
    """Returns all outcomes that nodes have got as answers until now."""
    return {
        span.outcome
        for node in nodes.names
        for each in read_said(nodes.witness_path(node))
        for answer in each.answers
        if isinstance(answer, Answered)
        for span in answer.spans
    }


def operations_of(said: list[Said], payloads: Mapping[int, Said]) -> Iterator[h.Operation]:
    """Yields the operations in these lines. ``payloads`` has the ledger's entries by index."""
    indexes: dict[tuple[int, int], int] = {}
    for index in sorted(payloads):
        with contextlib.suppress(CodecError):
            # A repeated proposal is in the log twice. Its first entry gave the answers.
            indexes.setdefault(token_of(decode_proposal(payloads[index].payload)), index)
    calls = {(e.process, e.op): Call(e.process, e.op, e.t_ns, e.commands) for e in said if e.kind == "call"}
    for each in said:
        if each.kind == "return" and (call := calls.pop((each.process, each.op), None)) is not None:
            yield from answered(call, each.t_ns, indexes.get(each.token, 0), each.answers)
    for call in calls.values():
        yield from unanswered(call)


def _digests(nodes: Nodes) -> None:
    """Adds the digests that the running nodes report, several times for each. They are compared with the replay."""
    for _ in range(LOOKS):
        for node in nodes.names:
            answer = nodes.ask(node, "/v1/node?digest=1", 10.0)
            if answer is not None:
                nodes.history.digests.append(
                    h.Digest(node, int(answer["ledger_index"]), str(answer["ledger_digest"]))
                )


def tell_decisions(
    history: h.History,
    cluster: ClusterDirectory,
    payloads: Mapping[int, Said] | None = None,
    origin: bytes = b"",
) -> None:
    """Replays the journal of the node that has applied the most entries, according to the digests in the history.
    Adds all decisions, and the digests that the replicas must have had.

    ``payloads`` has the nodes' own records of the entries, with their times. ``origin``: a snapshot of the ledger
    with which the history begins.
    """
    payloads = payloads or {}
    config = json.loads((cluster.dir / "cluster.json").read_text())
    history.digests = [each for each in history.digests if not each.who.startswith("replay")]
    newest = {each.who: each.index for each in history.digests if each.who in cluster.peers}
    node = max(newest, key=lambda each: newest[each])
    ledger = Ledger(config["bloom_seed"])
    if origin:
        ledger.restore(origin)
    try:
        entries = entries_of(cluster.node_dir(node) / "raft", config["cluster_id"], ledger.applied_index)
        who = f"replay of {node}'s journal"
    except Incomplete:
        if not payloads:
            raise
        # A snapshot has shortened the journal. The nodes' own records have all entries since the first.
        entries = _entries_in(payloads)
        who = APPLIED
    _tell_replay(history, who, entries, ledger, newest[node], payloads)


def _entries_in(payloads: Mapping[int, Said]) -> Entries:
    return sorted((index, each.payload) for index, each in payloads.items())


def _tell_replay(
    history: h.History, who: str, entries: Entries, ledger: Ledger, upto: int, payloads: Mapping[int, Said]
) -> None:
    digests_at = {each.index for each in history.digests}
    found = replay(entries, ledger, upto=upto, digests_at=digests_at)
    found.ledger.check_invariants()
    history.digests += [h.Digest(who, index, digest) for index, digest in found.digests.items()]
    times = {index: each.t_ns for index, each in payloads.items()}
    history.decisions = [
        msgspec.structs.replace(each, t_ns=times.get(each.index, 0)) for each in found.decisions
    ]
    history.sessions = [
        msgspec.structs.replace(each, t_ns=times.get(each.index, 0)) for each in found.sessions
    ]


def _payloads(history: h.History, said: list[Said]) -> dict[int, Said]:
    """Returns for each index the entry that a node applied first. If another node applied a different entry there,
    both are added to the history as digests, which differ."""
    first: dict[int, Said] = {}
    for each in sorted((e for e in said if e.kind == "applied"), key=lambda e: e.t_ns):
        other = first.setdefault(each.index, each)
        if other.payload != each.payload:
            history.digests += [
                h.Digest(f"{e.process}'s entry", each.index, e.payload.hex()) for e in (other, each)
            ]
    return first


def tell_log(history: h.History, log: TaskLog) -> None:
    """Adds the place of each task in the log, and the tasks that are parked. Closes the log."""
    history.placed = []
    history.parked = set()
    with contextlib.closing(log):
        for partition, end in log.ends().items():
            at = 0
            while at < end and (items := log.read(partition, at, READ_TASKS, 64 << 20)):
                for item in items:
                    at = item.end
                    if isinstance(item, Fetched):
                        for offset, task_id in enumerate(item.batch.ids, item.base):
                            history.placed.append(h.Placed(item.partition, offset, task_id))
        for kind in ("dead", "suspect"):
            after = 0
            while page := log.parked(kind, after, 1000):
                after = page[-1][0]
                history.parked |= {task.id for _, task in page}
