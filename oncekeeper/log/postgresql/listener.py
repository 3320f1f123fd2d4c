"""Tells a node when tasks were appended to the log in PostgreSQL, and when the server is away or was restarted.

The node's event loop waits for notifications (LISTEN). Each names the partitions that have grown, and their new
ends. Twice a second the listener also asks for the ends. If they have grown again and again without a notification,
then a connection pooler swallows the notifications, and from then on it asks twenty times a second. Behind a pooler
that works by transactions it does not listen at all, because the user's application would get the notifications.

Each notification wakes a process of the server for each node, and then the node. So while they come much more often
than a poll would, the listener stops listening, and polls.

The node reads new tasks by the same connection, if they are few. A thread connects, because that may take long.

Because the listener knows the ends, it can also tell how many tasks are missing when PostgreSQL comes back without
its last commits. It writes the ends into a file, so this works after a restart of the node, too.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psycopg

from oncekeeper.errors import LogUnusable
from oncekeeper.host.background import lasting_thread
from oncekeeper.log.port import Item
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.lives import Lives, is_short, read_lives
from oncekeeper.log.postgresql.log import SCAN, PostgresLog, grown_ends, scan_values
from oncekeeper.log.postgresql.loop_connection import LoopConnection
from oncekeeper.log.postgresql.rush import COVERED_S, RUSH

_log = logging.getLogger("oncekeeper.log")

CHECK_S = 0.5
CALM_CHECK_S = 4.0
POLL_S = 0.05
UNTOLD_MAX = 3
BUSY_POLL_S = 0.03
"""As long as a busy node gathers tasks (node/effects/wake_pacer.py), so that a read follows each poll at once."""
BUSY_NEWS = 10
"""With so many notifications for each BUSY_POLL_S, polling begins. It ends below three quarters as many tasks."""
BUSY_POLLS = 5
"""Both are measured over the time of so many polls."""
RETRY_S = 0.5
REMEMBER_S = 5.0
GONE_S = 3.0
"""A connection is certainly gone this long after its client was killed."""
FEW_TASKS = 64
_ENDS = (
    "SELECT partition, \"end\", (SELECT value FROM meta WHERE name = 'life'),"
    " current_setting('transaction_read_only') = 'on'{} FROM partitions"
)
OnWake = Callable[[frozenset[int] | None], None]


class _Watch(NamedTuple):
    expression: str
    on_value: Callable[[Any], None]
    on_told: Callable[[str], None]


def nodes_at(log: PostgresLog) -> list[str]:
    """Returns the addresses from which nodes listen to this log."""
    connection = log.open()
    until = time.monotonic() + GONE_S
    while True:
        found = connection.execute(
            "SELECT DISTINCT coalesce(host(client_addr), 'the machine of the database') FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name = ?",
            (_name(log),),
        ).fetchall()
        if not found or time.monotonic() > until:
            return sorted(address for (address,) in found)
        time.sleep(POLL_S)


def _name(log: PostgresLog) -> str:
    """Returns the name by which PostgreSQL knows the connections of listeners. It has at most 63 characters."""
    return f"oncekeeper node of {log.cluster_id}"


class LogListener:
    """LogNews (node/ports.py)."""

    def __init__(self, log: PostgresLog, memory: Path | None = None) -> None:
        """Only this object may use ``log``. ``memory``: the file that keeps the log's life and ends."""
        self.on_new_life: Callable[[], None] = lambda: None
        self._log = log
        log.purpose = "listener"
        self._memory = memory
        self._lives, self._ends = (Lives("", []), {}) if memory is None else read_lives(memory)
        self._written: tuple[str, dict[int, int]] = ("", {})
        self._untold = 0
        self._unreachable = self._lost = ""
        self._life_with_loss = ""
        self._link: LoopConnection | None = None
        self._reads = 0  # whose callers have no answer yet
        self._answers: list[Callable[[], None]] = []
        self._watches: dict[str, _Watch] = {}
        self._timer: asyncio.TimerHandle | None = None  # None while a poll is on its way
        self._told_s = deque[float](maxlen=BUSY_NEWS * BUSY_POLLS)
        self._busy_ends = deque[int](maxlen=BUSY_POLLS + 1)
        """The sum of all partitions' ends at each of the last polls; empty while it listens."""
        self._rush_ends_s = self._polled_s = 0.0
        self.is_calm = False
        """Whether to poll only rarely while notifications arrive. Then something else must notice a dead server."""
        self.expects_pooler = False
        """If so, it is no trouble that notifications do not arrive."""
        self._on_wake: OnWake = lambda partitions: None
        self._tell: Callable[..., None] = lambda act, *values: None
        self._closed = threading.Event()
        self._is_back = threading.Event()
        """Whether the event loop has given the connection back."""

    @property
    def trouble(self) -> str:
        swallowed = (
            f"{self._log.address} sends no notifications: a connection pooler that works by transactions swallows "
            f"them. Tasks start up to {POLL_S * 1000:.0f} ms later. Connect without the pooler, or use its session "
            "mode"
        )
        texts = (
            self._unreachable,
            self._lost,
            swallowed if self._is_deaf and not self.expects_pooler else "",
        )
        return "; ".join(text for text in texts if text)

    @property
    def _is_deaf(self) -> bool:
        return self._untold >= UNTOLD_MAX

    async def listen(self, on_wake: OnWake) -> None:
        loop = asyncio.get_running_loop()

        def tell(act: Callable[..., None], *values: Any) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed: the process is leaving
                loop.call_soon_threadsafe(act, *values)

        self._on_wake = on_wake
        self._tell = tell
        lasting_thread("oncekeeper-listen", self._run).start()

    def watch(
        self, topic: str, expression: str, on_value: Callable[[Any], None], on_told: Callable[[str], None]
    ) -> None:
        """Calls ``on_told`` with the text of each notification "TOPIC TEXT". Notifications may be lost, so it also
        calls ``on_value`` with the value of an SQL expression at each poll."""
        self._watches[topic] = _Watch(expression, on_value, on_told)

    async def ask(self, statement: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Runs a short statement. Raises LogUnusable; any error ends the connection."""
        if self._link is None:
            raise LogUnusable(self._unreachable or f"{self._log.address} is not connected yet")
        return await self._link.rows(statement, values)

    def wake(self, partitions: Iterable[int]) -> None:
        """Does nothing, because each append notifies all nodes."""

    def close(self) -> None:
        self._closed.set()
        self._remember()  # here, because the process may end before the thread does
        self._tell(self._leave, "the node stops")

    # --- in the thread --------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                connection = self._connect()
            except (LogUnusable, psycopg.Error) as error:
                self._is_away(str(error))
            except Exception as error:  # noqa: BLE001 - it becomes the node's trouble, and the thread tries again
                self._is_away(repr(error), error)
            else:
                self._is_back.clear()
                if not self._closed.is_set():  # else the loop may have stopped, and would not answer
                    self._tell(self._take, connection)
                    while not self._is_back.wait(REMEMBER_S):
                        self._remember()
            self._log.close()
            self._closed.wait(RETRY_S)

    def _connect(self) -> Connection:
        connection = self._log.open()
        if self._log.lives.life != self._lives.life:
            self._tell_losses(self._lives)
            self._ends = {}  # if the new life's are lower, the old ones would look like a loss at each restart
            self._lives = self._log.lives
            self._tell(self.on_new_life)
        connection.execute("SELECT set_config('application_name', ?, false)", (_name(self._log),))
        if connection.keeps_session():
            connection.raw.execute(f'LISTEN "{connection.schema}"'.encode())
        else:
            self._untold = UNTOLD_MAX
        connection.prepare_all()
        if self._unreachable:
            _log.warning("the task log can be reached again")
            self._unreachable = ""
        self._grown(self._log.seen.copy(), self._log.ends())
        return connection

    def _is_away(self, reason: str, unexpected: Exception | None = None) -> None:
        if not self._unreachable:
            _log.error("the task log cannot be reached: %s; trying again", reason, exc_info=unexpected)
        self._unreachable = f"the task log cannot be reached: {' '.join(reason.split())}"

    # --- on the event loop ----------------------------------------------------------------------------------------

    def _take(self, connection: Connection) -> None:
        if self._closed.is_set():
            self._is_back.set()
            return
        try:
            self._link = LoopConnection(connection, self._notified, self._broken)
            self._busy_ends.clear()
            self._expect_rush()
            self._poll(self._link)
            self._on_wake(None)
        except Exception as error:
            self._broken(repr(error))  # or the thread would wait for the connection for ever
            raise

    def _leave(self, reason: str) -> None:
        link = self._link
        self._link = None
        if link is not None:
            link.release(reason)
        self._is_back.set()

    def _broken(self, reason: str) -> None:
        self._is_away(reason)
        self._leave(reason)

    def _notified(self, payload: str) -> None:
        topic, _, text = payload.partition(" ")
        if topic == RUSH:
            self._stop_listening()
        if topic[:1].isalpha():
            if watch := self._watches.get(topic):
                watch.on_told(text)
            return
        ends = grown_ends(payload)
        self._know(ends)
        self._untold = 0
        self._on_wake(frozenset(ends) or None)
        told = self._told_s
        told.append(time.monotonic())
        if len(told) == told.maxlen and told[-1] - told[0] < BUSY_POLLS * BUSY_POLL_S:
            self._stop_listening()

    def _expect_rush(self, *_: object) -> None:
        """The server has begun to listen for us. A writer may have sent RUSH just before."""
        self._rush_ends_s = time.monotonic() + COVERED_S

    def _stop_listening(self) -> None:
        self._told_s.clear()
        if (link := self._link) is not None and not self._busy_ends:
            self._busy_ends.append(sum(self._ends.values()))
            link.ask("UNLISTEN *", (), lambda rows: None, lambda reason: None)
            if self._timer is not None:
                self._timer.cancel()
                self._poll(link)

    def _next_poll_s(self, link: LoopConnection, has_missed: bool) -> float:
        if ends := self._busy_ends:
            self._untold = 0
            ends.append(sum(self._ends.values()))
            if len(ends) == ends.maxlen and ends[-1] - ends[0] < BUSY_NEWS * BUSY_POLLS * 3 // 4:
                ends.clear()  # the next poll finds what comes before the server listens
                link.ask(f'LISTEN "{self._log.address.schema}"', (), self._expect_rush, lambda reason: None)
            return BUSY_POLL_S
        if self._is_deaf or self._polled_s < self._rush_ends_s:
            return POLL_S
        return CALM_CHECK_S if self.is_calm and not has_missed else CHECK_S

    def _poll(self, link: LoopConnection) -> None:
        """Asks for the ends, and for what is watched."""
        if link is not self._link:
            return  # there is a new connection, which has its own timer
        seen = self._log.seen.copy()
        watches = list(self._watches.values())

        def answered(rows: Sequence[tuple[Any, ...]]) -> None:
            untold = self._untold
            self._polled(seen, rows)
            for watch, value in zip(watches, rows[0][4:], strict=True):
                watch.on_value(value)
            if link is self._link:
                wait_s = self._next_poll_s(link, has_missed=self._untold > untold)
                self._timer = asyncio.get_running_loop().call_later(wait_s, self._poll, link)

        self._timer = None
        self._polled_s = time.monotonic()
        more = "".join(f", ({watch.expression})" for watch in watches)
        link.ask(_ENDS.format(more), (), answered, lambda reason: None)

    def _polled(self, seen: Mapping[int, int], rows: Sequence[tuple[Any, ...]]) -> None:
        if rows[0][3] and self._link is not None:
            self._link.found_read_only()  # a listener writes too seldom to notice it by an error
            return
        if rows[0][2] != self._log.lives.life:
            self._leave("a pooler has kept the connection while the server was restarted")
            return
        try:
            grown = self._grown(seen, {partition: end for partition, end, *_ in rows})
        except LogUnusable as error:
            self._broken(str(error))
            return
        if grown:
            self._untold += self._polled_s >= self._rush_ends_s
            self._on_wake(grown)

    def read(
        self,
        wanted: tuple[int, int, int, int],
        answer: Callable[[list[Item]], None],
        failed: Callable[[LogUnusable], None],
    ) -> bool:
        """Reads new tasks, and calls ``answer`` or ``failed`` later. Returns False if they may be many: they would
        keep the event loop busy for too long, so a thread must read them.

        Reads that are under way together are answered together, so that their tasks share a claim."""
        partition, offset, *_ = wanted
        if self._link is None or self._ends.get(partition, 0) > offset + FEW_TASKS:
            return False
        if offset >= self._ends.get(partition, 0):  # a notification or a poll will tell of more
            answer([])
            return True

        def answered(rows: Sequence[tuple[Any, ...]]) -> None:
            try:
                items = self._log.items(rows, *wanted)
            except LogUnusable as error:  # a key is missing
                self._has_read(partial(failed, error))
            else:
                self._has_read(partial(answer, items))

        def broken(reason: str) -> None:
            self._has_read(partial(failed, LogUnusable(reason)))

        self._reads += 1
        self._link.ask(SCAN, scan_values(*wanted), answered, broken)
        return True

    def _has_read(self, answer: Callable[[], None]) -> None:
        self._answers.append(answer)
        if len(self._answers) == self._reads:
            answers = self._answers
            self._answers = []
            self._reads = 0
            for each in answers:
                each()

    # --- anywhere -------------------------------------------------------------------------------------------------

    def has_lost_tasks(self, log: PostgresLog) -> bool:
        """``log`` may have reached the new life before this listener has."""
        # Take the ends first. Those of a new life are set after its marks, and look like a loss beside older marks.
        ends = dict(self._ends)
        return log.lives.lost(self._lives, ends) > 0 or log.lives.life == self._life_with_loss

    def _grown(self, seen: Mapping[int, int], ends: Mapping[int, int]) -> frozenset[int]:
        """Returns the partitions that have grown without a notification. ``seen``: their ends, as they were known
        before these were asked for. Raises LogUnusable if they were higher."""
        if is_short(ends, seen):
            raise LogUnusable(f"{self._log.address} was put back to an earlier state while it ran")
        grown = frozenset(number for number, end in ends.items() if end > self._ends.get(number, 0))
        self._know(ends)
        self._log.seen.see(ends)
        return grown

    def _know(self, ends: Mapping[int, int]) -> None:
        # Do not update ``seen`` here: every user of the database can send a notification, with any number.
        for number, end in ends.items():  # notifications may arrive in another order
            self._ends[number] = max(end, self._ends.get(number, 0))

    def _remember(self) -> None:
        if self._memory is None or (self._lives.life, self._ends) == self._written:
            return
        ends = dict(self._ends)  # the event loop changes them
        try:
            self._lives.write(self._memory, ends)
        except Exception as error:  # noqa: BLE001 - the thread must not begin again while the loop has its connection
            _log.warning("%s: %s", self._memory, error)
        else:
            self._written = (self._lives.life, ends)

    def _tell_losses(self, former: Lives) -> None:
        if lost := self._log.lives.lost(former, self._ends):
            self._life_with_loss = self._log.lives.life
            self._lost = (
                f"{self._log.address} has lost at least {lost} tasks that were submitted: it came back without its "
                "last commits, from a replica that was behind or from a backup. Those that a node had read run all "
                "the same"
            )
            _log.critical("%s", self._lost)
