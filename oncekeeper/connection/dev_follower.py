"""Lets a program keep its client while `oncekeeper dev` is stopped and started again.

Each start of `dev` makes a new cluster, in which the id of an old handle means another task. So each cluster gets
a client of its own, to which its handles refer. The program's client passes its calls on to the newest one.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from oncekeeper.connection.discovery import Cluster, find_cluster
from oncekeeper.connection.queries import TaskQueries
from oncekeeper.errors import NoCluster

# All other methods of a client reach the cluster through these.
_FORWARDED = (
    *("submit", "submit_many", "store", "together", "put_together", "put_owned"),
    *("handle", "queue_of", "request", "with_log", "wake"),
)


class DevFollower[C: TaskQueries]:
    def __init__(self, outer: C, connect: Callable[[Cluster], C]) -> None:
        self._outer = outer
        self._connect = connect
        self.current = connect(outer.cluster)
        for name in _FORWARDED:
            setattr(outer, name, partial(self._forward, name))

    def _forward(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(self.newest(), name)(*args, **kwargs)

    def newest(self) -> C:
        """Returns the client of the cluster that is in the directory now."""
        if (known := self._outer.cluster).is_of_dev:
            with suppress(NoCluster):  # `dev` does not run, and the old client refuses to submit
                if (found := find_cluster(known.directory)).cluster_id != self.current.cluster.cluster_id:
                    self.current = self._connect(found)
                    self._outer.cluster = found
        return self.current
