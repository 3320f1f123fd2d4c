"""Answers the requests of a command or a console while no container runs, in the process that asks.

It builds a node, and never starts it: so there is no session, no worker and no job of a leader. Only the routes of
that node are used, with a ledger that a guest has read from the database (raft/stored/guest.py). The handlers are
those that the last leader has stored, so the application is not imported.
"""

from __future__ import annotations

import asyncio
import re
import tempfile
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from oncekeeper.connection.api_client import Reply
from oncekeeper.connection.discovery import http_token
from oncekeeper.diskless.backlog_tables import read_handlers
from oncekeeper.diskless.client import OwnLine
from oncekeeper.diskless.questions import ApiRequest
from oncekeeper.diskless.schema import Identity, open_cluster
from oncekeeper.errors import LogUnusable
from oncekeeper.log.plugins import ring_of
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.plugin import PLUGIN
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeIdentity, PeerUnreachable, Unavailable
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.cluster.incarnation import Incarnations
from oncekeeper.node.cluster.restored import note_of
from oncekeeper.node.cluster.roster import Roster
from oncekeeper.node.diskless.backlog_reporter import ReportWriter
from oncekeeper.node.diskless.config import in_cluster, own_config
from oncekeeper.node.diskless.database_note import ask_database
from oncekeeper.node.diskless.lost_times import find_lost_times
from oncekeeper.node.effects.log_access import RemoteLog
from oncekeeper.node.effects.wake import NobodyWakes
from oncekeeper.node.history.entry_times import EntryTimes
from oncekeeper.node.history.model import recorded
from oncekeeper.node.history.shared import SharedHistory
from oncekeeper.node.history.store import HistoryLimits, HistoryStore
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.node.http.server import HttpServer
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.mode import RaftMode
from oncekeeper.node.node import Node
from oncekeeper.node.system import parts_with
from oncekeeper.node.telemetry.lost_commits import LostCommits
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.stored.guest import NOT_COUNTED, GuestReplica
from oncekeeper.raft.stored.postgresql import PostgresRows
from oncekeeper.raft.stored.replica import SEALED
from oncekeeper.raft.stored.rows import ListUnusable
from oncekeeper.raft.stored.store import RowLost, RowTrimmed, StoreAway
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.messages import HandlerInfo

VIEWS: Final = (
    "me", "access", "nodes", "status", "attention", "charts", "list", "task", "why", "logs", "tree", "graph",
    "states", "runs", "run", "errors", "suspects", "suspect_causes", "late_effects", "queues", "handlers",
    "schedules", "schedule", "schedule_runs", "schedule_times",
)  # fmt: skip
CHANGES: Final = ("pause", "resume", "rule", "dismiss", "trust_runs", "pause_schedule", "resume_schedule")
"""The names of the routes that need no worker, and no node that has tasks in its memory."""
IDLE_S: Final = 10.0
"""After this long without a request, the ledger and the connections are given up."""
STOP_S: Final = 2.0


def route_name(request: ApiRequest) -> str:
    path = request.path.partition("?")[0]
    for route in ROUTES:
        if route.method == request.method and re.fullmatch(re.sub(r"{\w+}", "[^/]+", route.path), path):
            return route.name
    return ""


class StandIn:
    """Safe for threads. It has an event loop of its own."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._loop = asyncio.new_event_loop()
        self._turn = asyncio.Lock()
        self._node: _IdleNode | None = None
        self._rest: asyncio.TimerHandle | None = None
        self._thread = threading.Thread(target=self._run, name="oncekeeper-stand-in", daemon=True)
        self._thread.start()

    def serves(self, request: ApiRequest) -> bool:
        return route_name(request) in (*VIEWS, *CHANGES)

    def ask(self, request: ApiRequest) -> Future[Reply]:
        """The status is 503 if the database cannot be used."""
        return asyncio.run_coroutine_threadsafe(self._answer(request), self._loop)

    def close(self) -> None:
        """Gives up its connections, files and threads. It must not be used afterwards."""
        self._close_soon().add_done_callback(lambda _: self._loop.call_soon_threadsafe(self._loop.stop))
        self._thread.join(STOP_S)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):  # it cancels the tasks that are left
            self._loop.run_forever()

    def _close_soon(self) -> Future[None]:
        async def close() -> None:
            async with self._turn:
                await self._forget()

        return asyncio.run_coroutine_threadsafe(close(), self._loop)

    async def _forget(self) -> None:
        node = self._node
        self._node = None
        if node is not None:
            await node.opened.aclose()

    async def _answer(self, request: ApiRequest) -> Reply:
        async with self._turn:
            if self._rest is not None:
                self._rest.cancel()
            self._rest = self._loop.call_later(IDLE_S, self._close_soon)
            try:
                return await (await self._current()).answer(request)
            except (LogUnusable, ListUnusable, StoreAway, RowTrimmed, RowLost) as error:
                await self._forget()
                return _refusal(str(error) or "the ledger was replaced while it was read")

    async def _current(self) -> _IdleNode:
        if self._node is not None:
            with suppress(StoreAway, RowTrimmed, RowLost):  # then it is read anew
                await self._node.catch_up()
                return self._node
            await self._forget()
        node = self._node = _IdleNode(await asyncio.to_thread(open_cluster, self._url, create=False))
        await node.start()
        return node


class _StandInApi(LocalNodeApi):
    stored_handlers: Mapping[str, HandlerInfo] = {}

    @property
    def handlers(self) -> Mapping[str, HandlerInfo]:
        return self.stored_handlers

    @property
    def handlers_to_tell(self) -> Mapping[str, HandlerInfo]:
        return self.stored_handlers

    async def until_handlers_are_known(self) -> None:
        if not self.stored_handlers:
            raise Unavailable("its handlers are not known until a container of this release has run")

    async def look_at_outbox(self, timeout_s: float) -> OutboxLook | None:
        """Only a worker can read the outbox, and programs may have filled it since the last container stopped."""
        if any(info.has_outbox for info in self.stored_handlers.values()):
            return OutboxLook(trouble="no container runs", is_unknown=True)
        return None

    async def lost_times(self) -> list[LostCommits]:
        replica = self._node.replica
        assert isinstance(replica, GuestReplica)
        find = partial(find_lost_times, ledger_ms=self.ledger.database_ms, standing=replica.standing)
        return await self.with_log(lambda log: ask_database(log, find))

    def _new_identity(self) -> NodeIdentity:
        return msgspec.structs.replace(super()._new_identity(), stands_in=True)


class _IdleNode:
    def __init__(self, identity: Identity) -> None:
        self.opened = AsyncExitStack()
        self._identity = identity
        self._address = parse_url(identity.log.url)
        self._times = EntryTimes(wall_ms)

    async def start(self) -> None:
        folder = Path(self.opened.enter_context(tempfile.TemporaryDirectory(prefix="oncekeeper-")))
        config = in_cluster(own_config({"app": ""}, folder), self._identity)
        history = SharedHistory(config.log, config.cluster_id, ring_of(config.log_place))
        self.opened.callback(history.close)
        self._api = _StandInApi(self._build(config), history)
        await self._replica.start()
        await self.catch_up()
        # The table, or the form of its content, may be that of another release.
        with suppress(LogUnusable, msgspec.DecodeError):
            for (stored,) in await self._rows(read_handlers(self._address.schema), ()):
                handlers = msgspec.msgpack.decode(stored, type=list[HandlerInfo])
                self._api.stored_handlers = {info.name: info for info in handlers}
        self._server = HttpServer(self._api, config.http, http_token(self._identity.secret))
        self.opened.push_async_callback(self._server.stop)
        await self._server.start(listens=False)

    def _build(self, config: NodeConfig) -> Node:
        def make_replica(ledger: Ledger, *callbacks: object) -> GuestReplica:
            """The node's callbacks are left out, so that no part of it reacts to the ledger."""
            self._replica = GuestReplica(ledger, PostgresRows(self._address), self._record)
            self.opened.push_async_callback(self._replica.stop)
            return self._replica

        place = config.log_place
        log = RemoteLog(PLUGIN, place, PLUGIN.news(place), has_one_thread=True)
        self.opened.callback(log.close)
        self._records = HistoryStore(config.data_dir / "history.db", HistoryLimits(), ring=ring_of(place))
        self.opened.callback(self._records.close)
        return Node(
            parts_with(
                config,
                -1,
                roster=Roster(config.node_id, config.peers, 0, lambda index, peers: None),
                log=log,
                wake=NobodyWakes(),
                incarnations=Incarnations(config.data_dir),
                restore_note=note_of(config),
                make_replica=make_replica,
                records=self._records,
                ask_peer=_no_peer,
                close_peers=None,
                connect_peer=None,
            ),
            RaftMode(),  # DisklessMode would need a replica that takes part
        )

    def _record(self, effects: Effects) -> None:
        """The history in the database gets these decisions only from the next container."""
        at_ms = self._times.of(effects.proposal)
        if effects.events:
            self._records.add_events(recorded(effects, at_ms))

    async def catch_up(self) -> None:
        await self._replica.catch_up()
        if self._replica.standing.is_sealed:
            raise ListUnusable(SEALED)
        self._api.peers.clear()
        self._api.peers.update({each.node: "" for each in self._api.ledger.sessions.values()})

    async def answer(self, request: ApiRequest) -> Reply:
        name = route_name(request)
        status, content = await self._server.answer(request)
        if self._replica.is_refused:
            raise ListUnusable(NOT_COUNTED)
        if name in CHANGES and status == 200:
            with suppress(LogUnusable):  # then the view asks for a container, which reports
                writer = ReportWriter(self._api, self._rows, self._address.schema)
                await writer.write(self._replica.standing.number, has_leader=False)
        return Reply(status, content)

    async def _rows(self, statement: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        def ask() -> list[tuple[Any, ...]]:
            with closing(OwnLine(self._identity.log.url)) as line:
                line.open()
                return line.rows(statement, values)

        return await asyncio.to_thread(ask)


async def _no_peer(node: str, *request: object, timeout_ms: int = 0) -> None:
    raise PeerUnreachable(f"container {node} does not answer")


def _refusal(why: str) -> Reply:
    return Reply(503, msgspec.json.encode({"error": why, "field": None, "unknown": False}))
