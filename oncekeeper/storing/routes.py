"""The ways by which one client reaches its cluster: the task log, and HTTP connections to the nodes.

A client that knows the cluster's data directory or database writes to the log itself, also when all nodes are down.
In a remote worker it uses the log through a node, so that handlers have the same guarantees there. A node's own
workers do the same while the log refuses their login. A client that has only addresses has no log, and sends its
tasks to a node (posting.py).
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from oncekeeper.connection.cluster_watch import ClusterWatch
from oncekeeper.connection.discovery import tls_context
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import InvalidTask, LogUnusable, SubmitFailed, UnknownSubmit
from oncekeeper.host import fork_safety
from oncekeeper.host.systems import IS_LINUX
from oncekeeper.log.group_commit import Outcome
from oncekeeper.log.plugins import LogPlugin
from oncekeeper.log.port import TaskLog, TooLarge, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch, ids_in
from oncekeeper.storing.committer import Committer
from oncekeeper.storing.log_handle import LogHandle
from oncekeeper.storing.writer_link import WriterLink

if TYPE_CHECKING:
    from oncekeeper.connection.api_client import ApiClient

_abandoned: list[ClientRoutes] = []


class ClientRoutes:
    """Opens each file and connection when it is first needed. A forked child needs new routes."""

    def __init__(self, plugin: LogPlugin | None, watch: ClusterWatch) -> None:
        self._watch = watch
        self._connected_to = watch.cluster
        self._is_forking = False
        self._http: ApiClient | None = None
        self._container: ApiClient | None = None
        self.log: LogHandle | None = None
        cluster = watch.cluster
        writer = None
        if plugin is not None:
            self.log = LogHandle(plugin, watch, None if cluster.own_node is None else self._nodes_log)
            if IS_LINUX and cluster.directory is not None:
                writer = WriterLink(cluster.directory, cluster.cluster_id)
        elif cluster.own is not None:
            # Not at the top: only remote workers need it, and they have imported it before any fork.
            from oncekeeper.storing.remote_log import WorkersLog, WorkersTableLog

            kind = WorkersTableLog if cluster.own.has_marks else WorkersLog
            self.log = LogHandle(cast(TaskLog, kind(self._connect)), watch)
        self.committer = None if self.log is None else Committer(self.log, writer)
        self.lock = threading.RLock() if self.log is None else self.log.lock  # also for making connections

    def direct(self) -> Committer | None:
        """Returns what stores tasks in the log; None if this process must send them to a node."""
        return self.committer if self.log is not None and self.log.may_open else None

    def check_large(self, batches: Sequence[TaskBatch]) -> None:
        """Raises InvalidTask if the tasks are too large for the log. This must be checked at the submit: a
        handler's tasks are stored after the handler has returned, when it can no longer get an error."""
        if self.log is None or self.log.is_file:
            return
        try:
            self.log.use(lambda log: log.check_large(batches))
        except TooLarge as error:
            raise InvalidTask("body", str(error)) from error
        except (Unsent, LogUnusable) as error:
            raise SubmitFailed(f"nothing was stored: {error}") from error

    def nodes(self) -> ApiClient:
        if self._watch.cluster.directory is None and (http := self._http) is not None:
            return http  # its addresses never change
        with fork_safety.none_meanwhile():
            # Not at the top: it takes 0.03 s to import, and a program that only submits may not need it.
            import oncekeeper.connection.api_client  # noqa: F401

            if database := self._watch.cluster.database:
                from oncekeeper.diskless.client import DatabaseClient

                http = self._http = self._http or DatabaseClient(database, self._own_container())
                return http
        return self._connect()

    def _nodes_log(self) -> TaskLog:
        """The caller holds ``lock``, so no fork comes between."""
        from oncekeeper.storing.remote_log import (
            WorkersTableLog,  # not at the top: few processes ever need it
        )

        return cast(TaskLog, WorkersTableLog(lambda: self._own_container() or self._connect()))

    def _own_container(self) -> ApiClient | None:
        from oncekeeper.connection.api_client import ApiClient  # the callers have imported it

        node = self._watch.cluster.own_node
        if self._container is None and node is not None and node.address:
            self._container = ApiClient([node.address], node.token, None, "this container")
        return self._container

    def _connect(self) -> ApiClient:
        """Does ``nodes`` once its module is imported. A caller that holds ``lock`` must use this, because a fork
        takes ``none_meanwhile`` first, and then waits for ``lock``."""
        from oncekeeper.connection.api_client import ApiClient

        with self.lock:
            cluster = self._watch.present()
            if self._http is None:
                tls = (
                    tls_context(cluster.ca) if any(url.startswith("https") for url in cluster.urls) else None
                )
                self._http = ApiClient(cluster.addresses, cluster.token, tls, str(cluster))
                # A failed submit would cost a handler of a remote worker a retry.
                self._http.is_balanced = cluster.own is not None and len(cluster.urls) == 1
            elif cluster is not self._connected_to:  # nodes were added or removed
                self._http.addresses = cluster.addresses
            self._connected_to = cluster
            return self._http

    def before_fork(self) -> None:
        self.lock.acquire()
        self._is_forking = True
        if self.log is not None:
            self.log.close_file()

    def after_fork_in_parent(self) -> None:
        self._is_forking = False
        self.lock.release()

    def abandon_in_child(self) -> bool:
        """Returns whether the parent had the log's file open at the fork."""
        # Not after a fork that Python did not notice: the socket's number may mean another file by now.
        if self._is_forking and self.committer is not None:
            self.committer.close_in_child()
        # Keep the inherited objects. Otherwise Python would close them, and disturb the parent, which uses them.
        _abandoned.append(self)
        return self.log is not None and self.log.has_open_file

    def close(self) -> None:
        with self.lock:
            for part in (self.committer, self.log, self._http, self._container):
                if part is not None:
                    part.close()
            self._http = None


def known_or_raise(outcome: Outcome, batches: Sequence[TaskBatch]) -> int | None:
    """Returns how many tasks had been submitted before. If the submit failed, raises the matching public error."""
    if not isinstance(outcome, Exception):
        return outcome
    if isinstance(outcome, Unsent | KeyMissing):
        raise SubmitFailed(f"nothing was stored: {outcome}") from outcome
    if isinstance(outcome, UnknownAppend):
        text = f"the tasks may or may not have been stored: {outcome}"
        raise UnknownSubmit(text, ids_in(batches)) from outcome
    raise outcome
