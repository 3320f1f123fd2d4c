"""On what the fault suite can play a scenario."""

from enum import StrEnum


class SetUp(StrEnum):
    RAFT = "raft"
    POSTGRESQL = "postgresql"
    """Containers without disks, as are the next two."""
    PGBOUNCER = "pgbouncer"
    """In transaction mode."""
    LIMITED = "limited"
    """As a role that owns one schema, and may have 20 connections."""


ON_RAFT = frozenset({SetUp.RAFT})
ANYWHERE = frozenset(SetUp)
ON_CONTAINERS = ANYWHERE - ON_RAFT
