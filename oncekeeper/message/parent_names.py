"""Reads the name of a task's parent from ``submitted_by`` (oncekeeper/submits/parent.py writes it) (no I/O)."""

from __future__ import annotations

import re

from oncekeeper.dedup.ids import TaskId, parse_id

_PARENT = re.compile(r"task (k[0-9a-f]{32}|[0-9]{1,19})(?: of cluster (\S{1,100}))?(?= on |\Z)")


def names_cluster(submitted_by: str) -> bool:
    """Whether the text names a parent together with its cluster."""
    match = _PARENT.match(submitted_by)
    return match is not None and match[2] is not None


def parent_text(submitted_by: str) -> str:
    """Returns the part that names the parent; "" if there is none."""
    match = _PARENT.match(submitted_by)
    return match[0] if match else ""


def parent_anywhere(submitted_by: str) -> TaskId | None:
    """Returns the parent's id, in whichever cluster it is."""
    match = _PARENT.match(submitted_by)
    try:
        return None if match is None else parse_id(match[1])
    except ValueError:
        return None


def parent_of(submitted_by: str, cluster_id: str) -> TaskId | None:
    """Returns the parent, if there is one in this cluster."""
    match = _PARENT.match(submitted_by)
    return parent_anywhere(submitted_by) if match is not None and match[2] in (None, cluster_id) else None
