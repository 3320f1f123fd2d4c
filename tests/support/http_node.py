"""A node for the HTTP layer's tests: a real ledger, a log in memory, real records, and peers that are told.

``serving`` starts its server. The fixture ``call`` of tests/contract does that for a test.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import (
    CodeCheck,
    DeployedCode,
    FlowStatus,
    LocalStatus,
    NodeIdentity,
    OutcomeUnknown,
    PartitionStatus,
    PeerAnswer,
    PeerUnreachable,
    ReachedWorker,
    Unavailable,
)
from oncekeeper.node.cluster.bundles import Signed
from oncekeeper.node.cluster.config import Address
from oncekeeper.node.coordinator.base.loans import Loan, Offers, Wish
from oncekeeper.node.history.model import TaskOutput, recorded
from oncekeeper.node.history.postgres import HistoryDatabase
from oncekeeper.node.history.store import HistoryStore
from oncekeeper.node.http.server import HttpServer
from oncekeeper.node.leader.task_requeuer import append_again, sort_parked
from oncekeeper.node.pools.events import HandlerStats
from oncekeeper.node.pools.pulled import PulledTasks
from oncekeeper.node.telemetry.activity import TaskActivity
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.telemetry.stall import Stall
from oncekeeper.node.telemetry.task_output import TaskOutputs
from oncekeeper.node.views.task.served_queues import possible_readers
from oncekeeper.raft.ledger.answers import Answer, Answered, Joined
from oncekeeper.raft.ledger.codec import encode_proposal
from oncekeeper.raft.ledger.commands import Claim, Command, Join, Proposal, Result, Settle, Settlement
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.members import Member, Members, MembersChange
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.messages import Ended, HandlerInfo, HandlerTimes, Part, Work

TOKEN = "a" * 64
PARTITIONS = 3
NOW_MS = 1_780_000_000_000


def handler(name: str, **changes: Any) -> HandlerInfo:
    fields: dict[str, Any] = {
        "kind": "io", "length": "short", "is_async": False, "ttr_ms": 30_000, "retries": 3, "retry_delay_ms": 100,
        "retry_delay_ms_max": 1000, "on_doubt": "check", "queue": "default",
    }  # fmt: skip
    return HandlerInfo(name=name, **(fields | changes))


class FakeDeploys:
    """What a node answers about deployed code."""

    def state(self) -> DeployedCode:
        return DeployedCode("n1", 7, 7, "shop-1.4.2", "", (Signed(b"{}", b"signature"),), (7,))

    def wheel(self, sha256: str) -> bytes | None:
        return b"content"

    async def check(self, signed: Signed, wheels: Mapping[str, bytes], source: str) -> CodeCheck:
        return CodeCheck("", ["shop.charge"], [])

    async def run(self, signed: Signed) -> None:
        pass


class FakeNode:
    """NodeApi. What a test wants to be otherwise, it sets."""

    def __init__(self, directory: Path, name: str = "n1", ledger: Ledger | None = None) -> None:
        self.name = name
        self.ledger = ledger or Ledger(1)
        self.log = MemoryLog(PARTITIONS, clock_ms=lambda: NOW_MS)
        self.records = HistoryStore(directory / f"{name}.db", clock_ms=lambda: NOW_MS)
        self.history: HistoryDatabase | None = None
        self.ring: KeyRing = NO_KEYS
        self.handlers: Mapping[str, HandlerInfo] = {"shop.charge": handler("shop.charge")}
        self.peers: dict[str, str] = {}
        self.members = (0, Members((Member(name, raft=("10.0.0.1", 7001), http=("10.0.0.1", 8001)),)))
        self.stuck: set[int] = set()
        self.answers: dict[str, Callable[[str, str], Any]] = {}  # by peer: (method, path) -> body, or raises
        self.reports: dict[int, PartitionStatus] | None = None
        self.wrong_body: tuple[int, str] | None = None
        self.validated: list[tuple[str, list[bytes]]] = []  # with their queue
        self.check_says = Part(0, 1, Ended.TRUE)
        self.checked: list[Work] = []
        self.outputs = TaskOutputs(self.records.add_output)
        self.does: dict[TaskId, str] = {}  # the sentence of ``activity``, by task
        self.told: dict[TaskId, TaskProgress] = {}
        self.on_stop: Callable[[TaskId], object] = lambda task_id: None
        self.outbox: OutboxLook | None = None
        self.stalls: tuple[Stall, ...] = ()
        self.reached: dict[int, ReachedWorker] = {}
        self.woken: set[int] = set()
        self.quorum = True
        self.unknown = False
        self.append_raises: Exception | None = None
        self.before_report: Callable[[], object] = lambda: None
        self.takes_work = True
        self.is_starting = False
        self.handlers_away: dict[str, HandlerInfo] = {}
        """Those of an application whose remote workers are all away."""
        self.deploys: Any = None
        self.counts = NodeCounts()
        self.caches: dict[type, Any] = {}
        self.handler_stats: dict[str, HandlerStats] = {}
        self.pulled = PulledTasks(lambda *_: None, lambda *_: None, lambda: True, lambda _: None)
        self._sequence = 0

    @property
    def identity(self) -> NodeIdentity:
        return NodeIdentity(
            self.name, "c" * 32, 1, "0.1.0", 4242, NOW_MS, "shop:app", "/srv", "/data", "embedded",
            PARTITIONS, "127.0.0.1:1", "127.0.0.1:2", 4000, 1000,
        )  # fmt: skip

    @property
    def handlers_to_tell(self) -> Mapping[str, HandlerInfo]:
        return {**self.handlers_away, **self.handlers}

    async def until_handlers_are_known(self) -> None:
        if self.is_starting:
            raise Unavailable("it is still starting")

    def flow(self) -> FlowStatus:
        return FlowStatus(
            {"io": 16}, {"default": (3, 1)}, dict.fromkeys(self.handlers, HandlerTimes("", "new"))
        )

    def has_tasks_to_pull(self, handlers: Collection[str]) -> bool:
        return False

    async def look_at_outbox(self, timeout_s: float) -> OutboxLook | None:
        return self.outbox

    def local_status(self) -> LocalStatus:
        ends = self.log.ends()
        views = self.reports if self.reports is not None else {p: settled(p, end) for p, end in ends.items()}
        status = LocalStatus(
            node=self.name, incarnation=1, session=1, role="leader", leader=self.name, term=1,
            applied_index=self.ledger.applied_index, lease_left_ms=3000, takes_work=True, pid=4242,
            partitions=tuple(views.values()), running=0, stalls=self.stalls,
        )  # fmt: skip
        self.before_report()
        return status

    async def propose(self, commands: tuple[Command, ...], timeout_ms: int) -> tuple[Answer, ...]:
        if not self.quorum:
            raise Unavailable("no leader is known")
        answers = self.apply(*commands)
        if self.unknown:
            raise OutcomeUnknown("no answer came within 5000 ms")
        return answers

    def apply(self, *commands: Command) -> tuple[Answer, ...]:
        self._sequence += 1
        payload = encode_proposal(Proposal(7, self._sequence, commands))
        effects = self.ledger.apply(self.ledger.applied_index + 1, payload)
        self.records.add_events(recorded(effects, NOW_MS))
        return effects.answers

    keeps_members = True

    @property
    def heard_members(self) -> tuple[int, Members]:
        return self.members

    async def change_members(self, change: MembersChange, timeout_ms: int) -> None:
        self.members = (self.members[0] + 1, change.members)

    async def barrier(self, timeout_ms: int) -> None:
        if not self.quorum:
            raise Unavailable("no leader is known")

    async def count_equal(self, handler: str, queue: str, pairs: Sequence[tuple[bytes, bytes]]) -> int:
        return 0

    async def validate(self, handler: str, queue: str, bodies: Sequence[bytes]) -> tuple[int, str] | None:
        self.validated.append((queue, list(bodies)))
        return self.wrong_body

    async def result_refusal(self, handler: str, queue: str, result: bytes) -> str:
        return ""

    async def check(self, work: Work) -> Part:
        self.checked.append(work)
        return self.check_says

    async def append(self, batches: Sequence[TaskBatch]) -> int:
        if self.append_raises is not None:
            raise self.append_raises
        return len(self.log.append_new(batches)[1])

    async def with_log[T](self, work: Callable[[TaskLog], T]) -> T:
        return work(self.log)

    async def read_log[T](self, work: Callable[[TaskLog], T]) -> T:
        return work(self.log)

    async def write_log[T](self, work: Callable[[TaskLog], T]) -> T:
        if self.append_raises is not None:
            raise self.append_raises
        return work(self.log)

    def wake(self, partitions: Collection[int]) -> None:
        self.woken.update(partitions)

    async def ask_peer(
        self, node: str, method: str, path: str, body: Any = None, *, timeout_ms: int = 1500
    ) -> PeerAnswer:
        if node not in self.answers:
            raise PeerUnreachable(f"node {node}: connection refused")
        answer = self.answers[node](method, path)
        return answer if isinstance(answer, PeerAnswer) else PeerAnswer(200, answer)

    def readers(self) -> dict[str, frozenset[str]]:
        return possible_readers(self.identity.partitions, self.ledger)

    def skip(self, partition: int) -> bool:
        return partition in self.stuck and not self.stuck.discard(partition)

    def activity(self, task_id: TaskId) -> TaskActivity:
        return TaskActivity(self.does.get(task_id, ""))

    def printed(self, task: str) -> list[TaskOutput]:
        return self.outputs.of(task)

    def progress(self, task_id: TaskId) -> TaskProgress | None:
        return self.told.get(task_id)

    def reached_workers(self) -> Mapping[int, ReachedWorker]:
        return self.reached

    def lacks_worker(self, queue: str, handler: str) -> str:
        return ""

    async def remote_progress(self, task_id: TaskId) -> None:
        return None

    def claimed_ms(self, task_id: TaskId) -> int:
        return NOW_MS if self.ledger.describe(task_id).node == self.name else 0

    def stop(self, task_id: TaskId) -> None:
        self.on_stop(task_id)

    def lend(self, wish: Wish) -> Loan:
        return Loan((), Offers(1))

    async def delays_changed(self, partitions: frozenset[int], timeout_ms: int) -> bool:
        return True

    async def wait_settled(self, task_id: TaskId, timeout_ms: int) -> bool:
        return self.ledger.describe(task_id).state in ("executed", "dead", "cancelled")

    # --- moving tasks about ---------------------------------------------------------------------------------------

    def join(self, node: str = "n2", incarnation: int = 1) -> int:
        (joined,) = self.apply(Join(node, incarnation, 4000, speaks=self.ledger.version))
        assert isinstance(joined, Joined)
        return joined.session

    def claim(self, session: int, ids: Ids) -> int:
        (answer,) = self.apply(Claim(session, ids))
        assert isinstance(answer, Answered)
        return answer.spans[0].fence

    def settle(self, session: int, ids: Ids, result: Result, delay_ms: int = 0) -> int:
        """Claim and settle; the fence."""
        fence = self.claim(session, ids)
        self.apply(Settle(session, (Settlement(fence, ids, result, delay_ms),)))
        return fence

    def sweep(self) -> None:
        """What node/leader/task_requeuer.py does on the leader."""
        for kind in ("dead", "suspect"):
            page = [task for _, task in self.log.parked(kind, 0, 100)]
            again, drop = sort_parked(self.ledger, page)
            append_again(self.log, again, lambda partitions: None)
            self.log.drop_parked(drop)


def settled(partition: int, end: int, **counts: int) -> PartitionStatus:
    return PartitionStatus(partition, end, end, **counts)


def one(task_id: TaskId) -> Ids:
    return ids_of([task_id])


class Answer200:
    """Status and decoded JSON of an answer."""

    def __init__(self, status: int, body: Any, headers: Mapping[str, str]) -> None:
        self.status = status
        self.body = body
        self.headers = headers


class Caller:
    def __init__(self, session: aiohttp.ClientSession, port: int) -> None:
        self._session = session
        self.port = port

    async def get(self, path: str, **options: Any) -> Answer200:
        return await self.ask("GET", path, **options)

    async def text(self, path: str) -> str:
        url = f"http://127.0.0.1:{self.port}{path}"
        async with self._session.get(url, headers={"Authorization": f"Bearer {TOKEN}"}) as response:
            return await response.text()

    async def raw(self, method: str, path: str, token: str, body: Any = None) -> tuple[int, str]:
        url = f"http://127.0.0.1:{self.port}{path}"
        headers = {"Authorization": f"Bearer {token}"}
        async with self._session.request(method, url, headers=headers, json=body) as response:
            return response.status, await response.text()

    async def post(self, path: str, body: Any = None, **options: Any) -> Answer200:
        if body is not None:
            options["json"] = body
        return await self.ask("POST", path, **options)

    async def ask(self, method: str, path: str, token: str | None = TOKEN, **options: Any) -> Answer200:
        headers = dict(options.pop("headers", {}))
        if token is not None:
            headers.setdefault("Authorization", f"Bearer {token}")
        url = f"http://127.0.0.1:{self.port}{path}"
        async with self._session.request(method, url, headers=headers, **options) as response:
            body = await response.json() if response.content_type == "application/json" else None
            return Answer200(response.status, body, response.headers)


@asynccontextmanager
async def serving(node: FakeNode) -> AsyncIterator[Caller]:
    server = HttpServer(node, Address("127.0.0.1", 0), TOKEN)
    port = await server.start()
    try:
        async with aiohttp.ClientSession() as session:
            yield Caller(session, port)
    finally:
        await server.stop()
        node.records.close()
