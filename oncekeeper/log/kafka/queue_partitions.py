"""The partitions of all queues: their numbers, their ends, and the positions that the group has committed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from attrs import define

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin, Place
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.reader import Reader
from oncekeeper.log.kafka.sender import nothing_sent
from oncekeeper.log.kafka.topics import Topics
from oncekeeper.log.port import (
    UnknownAppend,
)


@define(eq=False)
class QueuePartitions:
    _names: Names
    _topics: Topics
    _admin: Admin
    _reader: Callable[[], Reader]

    def place(self, number: int) -> Place:
        """Returns topic and partition. Raises ValueError if there is no partition with this number."""
        if (place := self._known_place(number)) is None:
            self._topics.of_queues()
            place = self._known_place(number)
        if place is None:
            count = self._topics.counts[self._names.default]
            raise ValueError(f"partition={number} must be below {count}, or be one of another queue")
        return place

    def _known_place(self, number: int) -> Place | None:
        try:
            topic, partition = self._names.place(number)
        except KeyError:
            return None
        return (topic, partition) if partition < self._topics.counts.get(topic, 0) else None

    def places(self) -> dict[Place, int]:
        """Returns the partitions of all queues, with their numbers, sorted by number."""
        found = {
            (topic, partition): self._names.number(topic, partition)
            for topic, count in self._topics.of_queues().items()
            for partition in range(count)
        }
        return dict(sorted(found.items(), key=lambda each: each[1]))

    def standing(self, places: Iterable[Place]) -> dict[Place, int]:
        """Returns the positions that the group has committed."""
        reader = self._reader()
        wanted = list(places)
        return self._admin.ask(
            f"positions of group {self._names.group}", lambda within_s: reader.committed(wanted, within_s)
        )

    def ends(self) -> dict[int, int]:
        here = self.places()
        ends = self._admin.ends(here)
        return {number: ends[place] for place, number in here.items()}

    def committed(self) -> dict[int, int]:
        """Returns the committed positions. Where there is none: the lowest offset that Kafka still has, or 0."""
        here = self.places()
        standing = self.standing(here)
        lows = self._admin.lows(place for place in here if place not in standing)
        return {
            number: standing[place] if place in standing else lows[place] for place, number in here.items()
        }

    def commit(self, positions: Mapping[int, int]) -> None:
        """Moves positions forwards, if the group has no members. Raises ValueError for a position above its
        partition's end."""
        if not positions:
            return
        with nothing_sent():
            places = {number: self.place(number) for number in positions}
            ends = self._admin.ends(places.values())
            standing = self.standing(places.values())
        for number, place in places.items():
            if positions[number] > ends[place]:
                raise ValueError(
                    f"partition {number}: position={positions[number]} is above its end={ends[place]}"
                )
        moved = {
            place: positions[number]
            for number, place in places.items()
            if positions[number] > standing.get(place, 0)
        }
        if not moved:
            return
        try:
            self._admin.commit(self._names.group, moved)
        except LogUnusable as error:
            raise UnknownAppend(str(error)) from error

    @nothing_sent()
    def retain(self, keep_ms: int, now_ms: int) -> int:
        """Deletes the records below the committed positions, up to the first one that is newer than keep_ms."""
        committed = self.standing(self.places())
        lows = self._admin.lows(committed)
        some = {place: at for place, at in committed.items() if at > lows[place]}
        younger = self._admin.since(some, max(0, now_ms - keep_ms + 1))
        bounds = {place: at if younger[place] < 0 else min(at, younger[place]) for place, at in some.items()}
        after = self._admin.delete_below({place: at for place, at in bounds.items() if at > lows[place]})
        return sum(low - lows[place] for place, low in after.items())
