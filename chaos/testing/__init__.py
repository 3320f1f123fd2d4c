"""The kit with which users test their own handlers: a cluster in memory, and crashes at every step of a handler.

``InMemoryCluster`` is a whole cluster in one thread, with a virtual clock. ``CrashPoints`` kills a handler at each
of its steps, and finds out whether its check tells the truth. Both are pytest fixtures (chaos/pytest_plugin.py),
and docs/guides/testing.md explains them.
"""

from oncekeeper.chaos.testing.crashpoints import CrashPoints
from oncekeeper.chaos.testing.determinism import NotDeterministic
from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster
from oncekeeper.chaos.testing.report import CrashReport, Finding

__all__ = ["CrashPoints", "CrashReport", "Finding", "InMemoryCluster", "NotDeterministic"]
