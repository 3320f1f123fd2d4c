"""One client's access to the task log."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Sequence
from copy import copy
from typing import TypeVar, cast

from oncekeeper.connection.cluster_watch import ClusterWatch
from oncekeeper.errors import LogUnusable, SubmitFailed
from oncekeeper.host import fork_safety
from oncekeeper.log.group_commit import Batches, Outcome, store_together
from oncekeeper.log.plugins import LogPlugin
from oncekeeper.log.port import TaskLog
from oncekeeper.log.wake import WakeSender

T = TypeVar("T")


class LogHandle:
    """Opens the log when it is first needed, and lets one thread at a time use it."""

    def __init__(self, plugin: LogPlugin | TaskLog, watch: ClusterWatch) -> None:
        """``plugin`` opens the log of a cluster that was given by its directory. Otherwise it is the log itself."""
        self.is_file = watch.cluster.log is not None and cast(LogPlugin, plugin).is_of_one_machine
        # Reentrant, because a signal handler may fork while its thread holds it.
        self.lock = threading.RLock()
        self._plugin = plugin
        self._watch = watch
        self._log: TaskLog | None = None
        self._address = watch.cluster.log
        self._is_in_use = False
        self._waker: WakeSender | None = None

    @property
    def may_open(self) -> bool:
        """False in a child whose parent had the file open at the fork (oncekeeper/host/fork_safety.py)."""
        return not self.is_file or fork_safety.may_open_log()

    @property
    def has_open_file(self) -> bool:
        return self.is_file and (self._log is not None or self._is_in_use)

    @property
    def has_met_others(self) -> bool:
        """Whether other programs have just appended at the same time, as far as the log can tell."""
        return getattr(self._log, "has_met_others", False)

    def use(self, act: Callable[[TaskLog], T]) -> T:
        """Calls ``act`` with the log. Raises LogUnusable or SubmitFailed if the log cannot be opened."""
        if not self.may_open:
            raise LogUnusable("this process cannot read the log, because its parent had it open at the fork")
        with self.lock:
            was_in_use = self._is_in_use
            try:
                # Also while it opens: a signal handler may fork when SQLite has the file, and ``_log`` is not set.
                self._is_in_use = True
                if (address := self._watch.present().log) is not self._address:
                    if self._log is not None and address != self._address:
                        self._log.close()  # its settings have changed: the cluster has begun to encrypt tasks
                        self._log = None
                    self._address = address
                if self._log is None:
                    self._log = self._open()
                return act(self._log)
            finally:
                self._is_in_use = was_in_use

    def _open(self) -> TaskLog:
        if self._address is None:
            return cast(TaskLog, self._plugin)
        try:
            return cast(LogPlugin, self._plugin).open(self._address, create=False)
        except LogUnusable as error:
            if self.is_file:
                raise  # the file is missing or damaged, so trying again will not help
            raise SubmitFailed(f"nothing was stored: {error}") from error

    def commit(self, submits: Sequence[Batches]) -> tuple[list[Outcome], set[int]]:
        """Does ``store_together``. If the log cannot be opened, that is the outcome of each submit."""
        try:
            with self.lock:
                if self._is_in_use:  # a second transaction on the same connection would roll back the first
                    raise SubmitFailed(
                        "nothing was stored: this thread is using the task log already. A signal handler that "
                        "has interrupted a submit must leave its own submit to another thread"
                    )
                return self.use(lambda log: store_together(log, submits))
        except (LogUnusable, SubmitFailed) as error:
            return [error, *(copy(error) for _ in submits[1:])], set()  # copies: callers change their errors

    def wake(self, partitions: Collection[int] = ()) -> None:
        """Tells the nodes of this machine of new tasks in these partitions (in any, if none are named)."""
        if self._waker is None:
            self._waker = WakeSender()
        self._waker.send(self._watch.present().wake_ports, partitions)

    def close_file(self) -> None:
        """Closes the log before a fork, if it is a file that nobody uses. The caller holds ``lock``."""
        if self._log is not None and self.is_file and not self._is_in_use:
            self._log.close()
            self._log = None

    def close(self) -> None:
        with self.lock:
            for part in (self._log, self._waker):
                if part is not None:
                    part.close()
            self._log = self._waker = None
