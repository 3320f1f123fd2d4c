"""Gives a cluster a year of life in a few minutes, for tests and benchmarks.

The year consists of the ledger's own commands; only its clock jumps. The first eleven months have few keys and
failures, because the ledger forgets them. What remains of these months are the gaps between executed range ids,
and the dead letters in the log.
"""

from __future__ import annotations

import random
from contextlib import closing
from dataclasses import dataclass

import msgspec

from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId, ids_of, keyed_id
from oncekeeper.log.plugins import open_place
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import encode_task
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.settings import DAY_MS
from oncekeeper.raft.consensus.reduced import last_entry
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Answer, Answered, Outcome, Rejected
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.messages import FOR_THE_MACHINE, TOKEN_END
from oncekeeper.raft.storage.store import open_store

HANDLER = "aged.task"
DAYS = 365
BUSY_DAYS = 32
_DONE = Outcome.GRANTED, Outcome.SETTLED
_AT_ONCE = 2_000


@dataclass(frozen=True, slots=True)
class Age:
    """What the ledger remembers at the end of the year, at least."""

    keys: int  # of executed tasks
    failed: int  # half have keys and have expired; the others were cancelled, and none is next to another
    dead_a_day: int = 1


def key_of(days_ago: int) -> str:
    """Returns a key of the default queue whose task was executed on that day."""
    return f"aged-{days_ago}"


class AgingLedger(Ledger):
    """A ledger that makes up its own entries."""

    def do(self, command: c.Command) -> Answer:
        index = self.applied_index + 1
        (answer,) = self.apply_proposal(index, c.Proposal(1, index, (command,))).answers
        if isinstance(answer, Rejected):
            raise ValueError(f"the ledger has rejected {type(command).__name__}: {answer.reason}")
        if isinstance(answer, Answered) and any(each.outcome not in _DONE for each in answer.spans):
            raise ValueError(f"the ledger has answered {type(command).__name__} with {answer.spans[:3]}")
        return answer

    def live(self, age: Age) -> list[tuple[int, TaskId]]:
        """Lets the year pass. Returns the dead letters, each with how many days ago it died.

        A further tenth of ``age.failed`` has expired at one moment, and the ledger is about to forget these."""
        chance = random.Random(1)
        dead = []
        for days_ago in range(DAYS, 0, -1):
            share = BUSY_DAYS if days_ago <= BUSY_DAYS else 100 * BUSY_DAYS
            self.do(c.Join("aged", 1, 1000, speaks=self.speaks))
            self._run(Ids((), (keyed_id("default", key_of(days_ago)),)), c.Result.DONE)
            for keys in _keys(chance, -(-age.keys // share)):
                self._run(keys, c.Result.DONE)
            failed = -(-age.failed // 2 // share)
            burst = age.failed // 10 * (days_ago == self.settings.closed_retention_ms // DAY_MS)
            for keys in _keys(chance, failed + burst):
                self.do(c.Cancel(keys, "its expiry"))
            self._leave_gaps(failed, min(age.keys // 10, 1_000_000))
            for keys in _keys(chance, age.dead_a_day):
                self._run(keys, c.Result.DEAD)
                dead += [(days_ago, each) for each in keys]
            self._pass_day()
        self._state.now_ms += self._state.FORGET_STEP_MS
        return dead

    def _run(self, ids: Ids, result: c.Result) -> None:
        self.do(c.Claim(self.last_session, ids, revision=self.limits.revision))
        self.do(c.Settle(self.last_session, (c.Settlement(self.applied_index, ids, result),)))

    def _leave_gaps(self, cancelled: int, tasks: int) -> None:
        """Executes about so many tasks with range ids, and cancels some between them."""
        step = max(2, tasks // max(1, cancelled))
        for at in range(0, cancelled, _AT_ONCE):
            first = self._state.next_id
            self.do(c.AllocateIds(step * min(_AT_ONCE, cancelled - at)))
            gaps = range(first, self._state.next_id, step)
            self.do(c.Cancel(ids_of(gaps), "human:ann"))
            self._run(Ids(tuple((gap + 1, step - 1) for gap in gaps)), c.Result.DONE)

    def _pass_day(self) -> None:
        state = self._state
        state.now_ms = (state.now_ms // DAY_MS + 1) * DAY_MS - 1
        self.forget_due()

    def forget_due(self) -> None:
        counts = None
        while counts != (counts := self.counts()):
            self.do(c.Advance(self._state.timekeeper or "aged", 1))


def _keys(chance: random.Random, count: int) -> list[Ids]:
    keys = tuple(chance.randbytes(KEY_BYTES) for _ in range(count))
    return [Ids((), keys[at : at + _AT_ONCE]) for at in range(0, count, _AT_ONCE)]


def age_cluster(cluster: ClusterDirectory, age: Age) -> AgingLedger:
    """Ages a new cluster whose nodes have run once, and are stopped. Returns the ledger that they now have."""
    config = load_config(cluster.config_path(cluster.here[0]))
    stores = [cluster.node_dir(node) / "raft" for node in cluster.here]
    ledger = AgingLedger(config.bloom_seed)
    newest = max(stores, key=lambda store: last_entry(store, cluster.cluster_id))
    with closing(open_store(newest, cluster.cluster_id, has_peers=False)[0]) as journal:
        term = journal[-1][2]
        for command, index, _ in journal[:]:
            if command[0] in FOR_THE_MACHINE:
                ledger.apply(index, command[TOKEN_END:])
    dead = ledger.live(age)
    for store in stores:
        journal, snapshots = open_store(store, cluster.cluster_id, has_peers=False)
        journal.close()  # the node drops its entries, as after a snapshot from a leader
        snapshots.write(ledger.applied_index, term, ledger.freeze())()
    with closing(open_place(msgspec.structs.replace(config.log_place, index_dir=None), create=False)) as log:
        for at in range(0, len(dead), _AT_ONCE):
            log.park([_letter(*each) for each in dead[at : at + _AT_ONCE]])
    return ledger


def _letter(days_ago: int, task_id: TaskId) -> ParkedTask:
    at_ms = wall_ms() - days_ago * DAY_MS
    batch = TaskBatch(handler=HANDLER, ids=ids_of([task_id]), bodies=(b"{}",), submitted_ms=at_ms)
    return ParkedTask("dead", task_id, encode_task(batch), "ValueError: no such customer", at_ms)
