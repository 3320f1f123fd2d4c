"""What a node says that it does with a task now (no I/O)."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

STUCK = "finds that it is stuck. "
"""In a node's sentence about a task, this stands before the cause. Nodes of release f5bdbb83 search for it."""


class NodeStep(StrEnum):
    """The steps on which another node's answer depends. Nodes send these values to each other."""

    READY = "ready"
    """The node claims the task when a worker is free."""
    HELD = "held"
    """It waits until another node has settled its claim."""
    ELSEWHERE = "elsewhere"
    """It lacks the handler."""


class TaskActivity(NamedTuple):
    text: str = ""  # for people; empty if the task has ended, or the node has not read it
    step: str = ""  # a NodeStep; empty for any other step
    stuck: str = ""  # the cause and the remedy, if the task will not move without a person
