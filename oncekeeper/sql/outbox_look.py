"""What waits in the table of an outbox (oncekeeper/sql/outbox.py), as a worker tells it to its node.

It is apart from the outbox, because nodes do not import SQLAlchemy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

import msgspec

from oncekeeper.text.cutting import cut

LOOKED_AT = 1_000
"""How many rows a look reads, the oldest first."""
TEXT_MAX = 300


class OutboxRows(msgspec.Struct, frozen=True):
    """The rows of one application that are all waiting, or all refused."""

    app: str
    count: int
    first: str
    """Identifies the oldest of these rows, even if a later row gets the same number."""
    is_ours: bool
    refused: str = ""
    """Why the cluster did not take the oldest one; "" if these rows were not refused."""


class OutboxLook(msgspec.Struct, frozen=True):
    rows: tuple[OutboxRows, ...] = ()
    trouble: str = ""
    """The error that keeps rows from being moved or read."""
    is_unknown: bool = False
    """Whether the table could not be read. Then it may have rows."""
    numbers: tuple[tuple[int, int] | None, ...] = ()
    """For each table: the lowest and the highest number of the rows that wait to be moved; None: there are none."""
    is_unwatched: bool = False
    """Whether no worker runs that could read the table. Only a node says so."""
    keepers: tuple[tuple[str, ...], ...] = ()
    """If only remote workers can read the tables: the queues of each one that must stay for that; empty: all
    queues. Only a node says so."""
    apps: tuple[str, ...] = ()
    """If it joins several looks: their applications, in the order of ``numbers``. Only a node says so."""

    def has_passed(self, earlier: OutboxLook) -> bool:
        """Whether all rows that waited at an earlier look are gone."""
        if self.apps != earlier.apps or len(self.numbers) != len(earlier.numbers):  # these are other tables
            return not any(self.numbers)
        pairs = zip(earlier.numbers, self.numbers, strict=True)
        return all(then is None or now is None or now[0] > then[1] for then, now in pairs)

    @property
    def needs_worker(self) -> bool:
        """Whether rows wait to be moved, or may wait."""
        return self.is_unknown or any(rows.is_ours and not rows.refused for rows in self.rows)

    def is_kept_by(self, queues: Set[str]) -> bool:
        """Whether a worker of one of these queues must stay to watch the outbox. Empty ``queues`` mean all."""
        return any(not (queues and served) or not queues.isdisjoint(served) for served in self.keepers)

    @property
    def is_empty(self) -> bool:
        return not self.rows and not self.is_unknown


def joined_looks(of_apps: Mapping[str, OutboxLook | None]) -> OutboxLook | None:
    """Returns one look for the outboxes of these applications; None if none of them has an outbox."""
    looks = {app: look for app in sorted(of_apps) if (look := of_apps[app]) is not None}
    if len(looks) < 2:
        return next(iter(looks.values()), None)
    # In a shared table, each application also sees the rows of the others. But rows that their own application
    # does not see are in the wrong database, and people must hear of them.
    watched = {
        app for app, look in looks.items() if look.is_unknown or any(rows.is_ours for rows in look.rows)
    }
    seen = [rows for look in looks.values() for rows in look.rows if rows.is_ours or rows.app not in watched]
    unknown = [look for look in looks.values() if look.is_unknown]
    return OutboxLook(
        tuple(dict.fromkeys(seen)),
        trouble=max(look.trouble for look in unknown or looks.values()),
        is_unknown=bool(unknown),
        numbers=tuple(each for look in looks.values() for each in look.numbers),
        apps=tuple(looks),
    )


def unwatched(apps: Sequence[str]) -> OutboxLook:
    trouble = cut(f"No remote worker of {', '.join(apps)} runs", TEXT_MAX)
    return OutboxLook(trouble=trouble, is_unknown=True, is_unwatched=True)


def first_line(text: str) -> str:
    """Returns the first line of a database's error. The other lines have the statement, with the arguments of
    tasks."""
    return cut(text.strip().partition("\n")[0], TEXT_MAX)
