"""Notices when the nodes or settings in a cluster's ``cluster.json`` change."""

from __future__ import annotations

import time
from contextlib import suppress

from oncekeeper.connection.discovery import Cluster, find_cluster, opened
from oncekeeper.errors import LogUnusable, NoCluster, SubmitFailed

POLL_S = 1.0


class ClusterWatch:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._written_ns = self._file_time_ns()
        self._poll_at = 0.0

    def present(self) -> Cluster:
        """Returns the cluster as ``cluster.json`` describes it. Looks at the file once a second at most.

        The first call creates or opens a cluster that is all in a database, and may raise SubmitFailed."""
        if self.cluster.database:
            try:
                self.cluster = opened(self.cluster, create=True)
            except LogUnusable as error:
                raise SubmitFailed(f"nothing was stored: {error}") from error
            return self.cluster
        if time.monotonic() < self._poll_at:
            return self.cluster
        self._poll_at = time.monotonic() + POLL_S
        if (written_ns := self._file_time_ns()) not in (0, self._written_ns):
            with suppress(NoCluster):
                found = find_cluster(self.cluster.directory)
                self._written_ns = written_ns
                # Ignore a new cluster in the same directory: our task ids come from the old cluster.
                if found.cluster_id == self.cluster.cluster_id:
                    self.cluster = found
        return self.cluster

    def _file_time_ns(self) -> int:
        """Returns when ``cluster.json`` was written, or 0 if there is none."""
        directory = self.cluster.directory
        try:
            return 0 if directory is None else (directory / "cluster.json").stat().st_mtime_ns
        except OSError:
            return 0
