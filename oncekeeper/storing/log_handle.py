"""One client's access to the task log."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Sequence
from copy import copy
from functools import partial
from typing import cast

from oncekeeper.connection.cluster_watch import ClusterWatch
from oncekeeper.errors import LogUnusable, SubmitFailed
from oncekeeper.host import fork_safety
from oncekeeper.log.group_commit import Batches, Committed, Outcome, store_together
from oncekeeper.log.plugins import LogPlugin
from oncekeeper.log.port import TaskLog, Unsent, is_refused_login
from oncekeeper.log.wake import WakeSender

LOGIN_AGAIN_S = 5.0
"""A refused login is tried again after this time. Each try costs the server a process, and a line in its log."""

_log = logging.getLogger("oncekeeper.client")


class LogHandle:
    """Opens the log when it is first needed, and lets one thread at a time use it."""

    def __init__(
        self, plugin: LogPlugin | TaskLog, watch: ClusterWatch, nodes_log: Callable[[], TaskLog] | None = None
    ) -> None:
        """``plugin`` opens the log of a cluster that was given by its directory. Otherwise it is the log itself.

        ``nodes_log`` returns the log as a node serves it. It is used while this process's login is refused, as
        after a change of the password: the node's connection is open, and still works."""
        self.is_file = watch.cluster.log is not None and cast(LogPlugin, plugin).is_of_one_machine
        # Reentrant, because a signal handler may fork while its thread holds it.
        self.lock = threading.RLock()
        self._plugin = plugin
        self._watch = watch
        self._nodes_log = nodes_log
        self._log: TaskLog | None = None
        self._login_at_s = 0.0
        """When to try the login again; 0 if none was refused."""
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
        log = self._log  # another thread may close it
        return log is not None and log.has_met_others

    def use[T](self, act: Callable[[TaskLog], T]) -> T:
        """Calls ``act`` with the log. Raises LogUnusable or SubmitFailed if the log cannot be opened."""
        if not self.may_open:
            raise LogUnusable("this process cannot read the log, because its parent had it open at the fork")
        with self.lock:
            was_in_use = self._is_in_use
            try:
                # Also while it opens: a signal handler may fork when SQLite has the file, and ``_log`` is not set.
                self._is_in_use = True
                if self._nodes_log is None:
                    return act(self._own_log())
                return self._use_either(act, self._nodes_log)
            finally:
                self._is_in_use = was_in_use

    def _use_either[T](self, act: Callable[[TaskLog], T], nodes_log: Callable[[], TaskLog]) -> T:
        if time.monotonic() < self._login_at_s:
            return act(nodes_log())
        try:
            return act(self._own_log())
        except (LogUnusable, SubmitFailed, Unsent) as error:
            if not is_refused_login(error):
                raise
            if not self._login_at_s:
                _log.warning("a node uses the task log for this process, whose login is refused: %s", error)
            self._login_at_s = time.monotonic() + LOGIN_AGAIN_S
        return act(nodes_log())

    def _own_log(self) -> TaskLog:
        if (address := self._watch.present().log) is not self._address:
            if self._log is not None and address != self._address:
                self._log.close()  # its settings have changed: the cluster has begun to encrypt tasks
                self._log = None
            self._address = address
        if self._log is None:
            self._log = self._open()
        return self._log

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
                return self.use(partial(self._store, submits))
        except (LogUnusable, SubmitFailed) as error:
            return [error, *(copy(error) for _ in submits[1:])], set()  # copies: callers change their errors

    def _store(self, submits: Sequence[Batches], log: TaskLog) -> Committed:
        """Raises the error of a refused login if a node can store the submits instead."""
        done = store_together(log, submits)
        if self._nodes_log is not None and all(isinstance(each, Unsent) for each in done.outcomes):
            for error in cast(list[Unsent], done.outcomes):
                if is_refused_login(error):
                    raise error
        return done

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
