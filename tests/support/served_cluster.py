"""Real clusters whose task log is on a server, and load that goes on while the server does not.

The log is looked at past whatever stands between server and cluster: the history is of what the server holds.
"""

from __future__ import annotations

import json
import signal
import threading
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any, cast

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.recording import events as h
from oncekeeper.cli.output import CliError
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.errors import ClusterUnreachable, LogUnusable, OncekeeperError, SubmitFailed, UnknownSubmit
from oncekeeper.log.port import Fetched, TaskLog
from tests.support.real_cluster import POLICIES, RealCluster

HANDLERS = ("once", "reckon", "drift")
PROGRESS_S = 60.0  # on a machine that is busy with other things, with a group that has to find itself again


class ServedCluster(RealCluster):
    watch_s = 0.25

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._watched: TaskLog | None = None
        self._looking = threading.Lock()

    def pause(self, node: str) -> None:
        self.signal(node, signal.SIGSTOP)  # there is no file that others wait for

    def content(self) -> dict[TaskId, bytes]:
        """The body of each task that the log holds now."""
        found: dict[TaskId, bytes] = {}
        with closing(self.open_log()) as log:
            for number, end in log.ends().items():
                at = 0
                while at < end and (items := log.read(number, at, 10_000, 64 << 20)):
                    for item in items:
                        if isinstance(item, Fetched):
                            found |= dict(zip(item.batch.ids, item.batch.bodies, strict=True))
                        at = item.end
        return found

    def committed(self) -> dict[int, int]:
        with closing(self.open_log()) as log:
            return log.committed()

    # --- positions ------------------------------------------------------------------------------------------

    def _record_positions(self) -> None:
        with self._looking:
            try:
                if self._watched is None:
                    self._watched = self.open_log()
                positions = self._seen(self._watched.committed())
            except LogUnusable:
                return  # the server is away: the next look sees
            self.history.positions += [h.Position(number, at) for number, at in positions.items()]

    def _seen(self, positions: Mapping[int, int]) -> Mapping[int, int]:
        """The positions that the history gets."""
        return positions

    def stop_watching(self) -> None:
        super().stop_watching()
        if self._watched is not None:
            self._watched.close()
            self._watched = None

    def submit_surely(
        self, handler: str, count: int, told: list[tuple[OncekeeperError, float]], gone: threading.Event
    ) -> Ids | None:
        """The same ids until it is known that they are stored, or until nobody wants it any more.

        ``told`` is given every failure, and after how many seconds it came.
        """
        bodies = [json.dumps({"name": self.name()}).encode() for _ in range(count)]
        ids: Ids | None = None
        while True:
            began = time.monotonic()
            try:
                ids = self.client.send(f"real.{handler}", bodies, ids=ids)
            except UnknownSubmit as error:
                told.append((error, time.monotonic() - began))
                ids = cast(Ids, error.ids)
                self.history.submit(ids, POLICIES.get(handler, "check"), acknowledged=False)
            except (SubmitFailed, ClusterUnreachable) as error:
                told.append((error, time.monotonic() - began))
            else:
                self.acknowledged(ids, handler)
                return ids
            if gone.wait(0.1):
                return None

    def progress(self, tasks: int = 100, seconds: float = PROGRESS_S) -> float:
        """Seconds until so many more effects are there."""
        began = time.monotonic()
        since = len(self.sink.read())
        eventually(
            f"{tasks} effects more than {since}",
            lambda: len(self.sink.read()) >= since + tasks,
            seconds,
            pause_s=0.2,
        )
        return time.monotonic() - began

    def notes(self) -> dict[str, list[str]]:
        """What each node has to say to people."""
        found = {}
        for node in self.running():
            with suppress(CliError):
                found[node] = list(self.api(node).get("/v1/status", local=1)["notes"])
        return found

    def partitions(self, *nodes: str) -> list[dict[str, Any]]:
        """As the nodes (all that run) show them; empty while nobody can tell."""
        with suppress(CliError):
            return list(self.api(*nodes).get("/v1/status")["partitions"])
        return []

    def owners(self, *nodes: str) -> dict[int, str | None]:
        """Who says of each partition that it is its own."""
        return {row["partition"]: row["owner"] for row in self.partitions(*nodes)}

    def judge(self, load: Load) -> None:
        """Whole history, and each task of the load took effect once."""
        self.wait_up()
        self.check()
        names = [name for name, _, _ in self.sink.read()]
        assert len(names) == len(set(names)) >= load.tasks()


class Load:
    """Tasks submitted in the background, in steady batches, until the block ends."""

    def __init__(self, cluster: ServedCluster, batch: int = 20, pause_s: float = 0.05) -> None:
        self._cluster = cluster
        self._batch = batch
        self._pause_s = pause_s
        self._end = threading.Event()
        self._gone = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._error: Exception | None = None
        self.ids: list[Ids] = []
        """Acknowledged."""
        self.told: list[tuple[OncekeeperError, float]] = []
        """Failures, and after how many seconds each came."""

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        self._thread.join(30)  # what is under way shall be known to be stored
        self._gone.set()
        self._thread.join(30)
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        try:
            number = 0
            while not self._end.wait(self._pause_s):
                handler = HANDLERS[number % len(HANDLERS)]
                ids = self._cluster.submit_surely(handler, self._batch, self.told, self._gone)
                if ids is not None:
                    self.ids.append(ids)
                number += 1
        except Exception as error:  # noqa: BLE001  # raised again by the block's end
            self._error = error

    def tasks(self) -> int:
        return sum(len(some) for some in list(self.ids))

    def reached(self, tasks: int) -> bool:
        return self.tasks() >= tasks
