"""Task ids, and ``Ids``, a batch of them.

Oncekeeper's client fixes a task's id before the first send. There are two kinds:

- a *range id* is an ``int`` in ``1 .. 2**63 - 1`` out of a range that the cluster allocated by consensus.
  Ids that were allocated together stay together, so thousands of them are sent and stored as one run
  ``(start, count)``. The cluster never gives out a number twice;
- a *keyed id* is 16 ``bytes``: the BLAKE2b digest of queue and idempotency key. A faster, non-cryptographic hash
  would let somebody craft a key with the id of another task, and that task would then never run. A client
  that has no range ids also uses such ids for tasks without a key, and draws them at random (SERIAL_BYTES).
  Oncekeeper also makes them from other texts, as for the tasks of schedules.

An *idempotency key* is a name that the user gives a task. Submits with the same key and queue get the same id, and
so are one task, until the cluster forgets that id, by default weeks after the task's end
(raft/ledger/retention.py).

Text form (JSON, command line): decimal digits for a range id, ``k`` and 32 hexadecimal digits for a keyed id.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise

import msgspec

RANGE_ID_MAX = 2**63 - 1
KEY_BYTES = 16
SERIAL_BYTES = 4
"""A client that reaches no node gets no range ids, and makes random keyed ids instead. This many bytes at the end
of such an id are a counter, which keeps the order of the client's submits."""
_SHOWN_CHARS = 80  # how much of a wrong id an error shows; a longer text is not read as a number
ORDERED_PARTS_MAX = 1000
"""Up to this many runs and keys, ``in_order`` keeps the order in which the user has listed them. A task's list of
the tasks that it waits for (``after``) may have at most as many (AFTER_MAX in oncekeeper/message/envelope.py)."""

TaskId = int | bytes
Part = tuple[int, int] | bytes
"""A run as (start, count), or a keyed id."""


class Ids(msgspec.Struct, frozen=True, array_like=True):
    """A batch of ids, in this order: first the runs as given, each ascending, then the keyed ids as given. An id
    may be in it twice. The *keys* of a batch are its keyed ids, not idempotency keys."""

    runs: tuple[tuple[int, int], ...] = ()
    """Runs of range ids as (start, count); count >= 1, start + count - 1 <= RANGE_ID_MAX."""
    keys: tuple[bytes, ...] = ()
    """Keyed ids, 16 bytes each."""

    def __len__(self) -> int:
        if len(self.runs) == 1:  # the usual case, and this method is called very often
            return self.runs[0][1] + len(self.keys)
        return sum(count for _, count in self.runs) + len(self.keys) if self.runs else len(self.keys)

    def __iter__(self) -> Iterator[TaskId]:
        if len(self.runs) == 1 and not self.keys:
            ((start, count),) = self.runs
            return iter(range(start, start + count))
        return self._each() if self.runs else iter(self.keys)

    def _each(self) -> Iterator[TaskId]:
        for start, count in self.runs:
            if count == 1:  # with scattered ids, making ``range`` objects would take most of the time
                yield start
            else:
                yield from range(start, start + count)
        yield from self.keys

    def is_same(self, other: Ids) -> bool:
        """Whether both have the same runs and keys. Unlike ``==``, this also works between an Ids and a
        MixedIds."""
        return self.runs == other.runs and self.keys == other.keys

    def part(self, at: int, count: int) -> Ids:
        """Returns the ids at positions ``at .. at + count - 1`` of this batch, counted from 0."""
        if at == 0 and count >= len(self):
            return self
        if len(self.runs) == 1 and 0 <= at < at + count <= self.runs[0][1]:  # the usual case
            return Ids(((self.runs[0][0] + at, count),))
        runs: list[tuple[int, int]] = []
        end = at + count
        position = 0
        for start, length in self.runs:
            low = max(at, position)
            high = min(end, position + length)
            if low < high:
                runs.append((start + low - position, high - low))
            position += length
        return Ids(tuple(runs), self.keys[max(0, at - position) : max(0, end - position)])


NO_IDS = Ids()


def keyed_id(queue: str, key: str) -> bytes:
    """Returns the 128-bit id of an idempotency key within a queue (BLAKE2b, RFC 7693, personalised)."""
    hasher = _hasher_of(queue).copy()
    hasher.update(key.encode())
    return hasher.digest()


@lru_cache(maxsize=256)  # copying a prepared hasher takes half as long as making a new one
def _hasher_of(queue: str) -> hashlib.blake2b:
    name = queue.encode()
    # Put the length of the queue's name in front, so that ("ab", "c") and ("a", "bc") get different ids.
    text = len(name).to_bytes(4, "big") + name
    return hashlib.blake2b(text, digest_size=KEY_BYTES, person=b"oncekeeper-key")


def serial_of(task_id: TaskId) -> int:
    """Returns a number that sorts one client's submits: the range id itself, or the counter in a random id. It does
    not order one kind against the other, and means nothing for an idempotency key."""
    return task_id if isinstance(task_id, int) else int.from_bytes(task_id[-SERIAL_BYTES:], "big")


def id_text(task_id: TaskId) -> str:
    """Returns the text form of an id."""
    return str(task_id) if isinstance(task_id, int) else "k" + task_id.hex()


def parse_id(text: str) -> TaskId:
    """Returns the id that ``text`` stands for. Raises ValueError if it stands for none."""
    if text.isascii() and text.isdigit() and len(text) <= _SHOWN_CHARS:
        number = int(text)
        if 1 <= number <= RANGE_ID_MAX:
            return number
        raise ValueError(f"id={_shown(text)} must be from 1 to {RANGE_ID_MAX}")
    if len(text) == 1 + 2 * KEY_BYTES and text[0] == "k":
        with suppress(ValueError):
            if len(digest := bytes.fromhex(text[1:])) == KEY_BYTES:  # ``fromhex`` skips spaces
                return digest
    raise ValueError(
        f"id={_shown(text)} must be decimal digits, or 'k' and {2 * KEY_BYTES} hexadecimal digits"
    )


def parse_ids(texts: Sequence[str]) -> Ids:
    """Returns the ids that the texts stand for. It raises as ``parse_id`` does, and is quicker for many keys."""
    length = 1 + 2 * KEY_BYTES
    with suppress(ValueError):
        keys = [bytes.fromhex(text[1:]) for text in texts if len(text) == length and text[0] == "k"]
        if sum(map(len, keys)) == KEY_BYTES * len(texts):
            return Ids((), tuple(keys))
    return ids_of(map(parse_id, texts))


def _shown(text: str) -> str:
    return repr(text if len(text) <= _SHOWN_CHARS else text[:_SHOWN_CHARS] + "…")


class MixedIds(Ids, frozen=True):
    """A batch that remembers in which order a user has listed (*named*) its runs and keys. It is needed only if a
    key came before a run. ``parts_of`` returns that order; iteration does not. A task that waits for others
    (``after``) gets their results in that order."""

    key_places: tuple[int, ...] = ()
    """For each key, the number of runs before it. Empty: all keys follow the runs."""


def key_places(ids: Ids) -> tuple[int, ...]:
    return ids.key_places if isinstance(ids, MixedIds) else ()


def parts_of(ids: Ids) -> list[tuple[int, int] | bytes]:
    """Returns the runs and the keys in the order in which they were named."""
    parts: list[tuple[int, int] | bytes] = list(ids.runs)
    places = key_places(ids) or [len(ids.runs)] * len(ids.keys)
    for at, key in enumerate(ids.keys):
        parts.insert(places[at] + at, key)
    return parts


def as_named(ids: Ids) -> Iterator[TaskId]:
    """Yields the ids in the order in which they were named."""
    for part in parts_of(ids):
        yield from (part,) if isinstance(part, bytes) else range(part[0], part[0] + part[1])


def in_order(parts: Sequence[Part]) -> Ids:
    """Returns these runs and keys as a batch that keeps their order. A repeated id keeps its first place.

    If that order needs more than ORDERED_PARTS_MAX runs and keys, the range ids are sorted instead, because they
    may then join into fewer runs. The keys follow them."""
    if len(parts := once_each(parts)) > ORDERED_PARTS_MAX:
        return sorted_parts(parts)
    runs: list[tuple[int, int]] = []
    places: dict[bytes, int] = {}  # for each key, the number of runs before it
    for part in parts:
        if isinstance(part, bytes):
            places[part] = len(runs)
        else:
            runs.append(part)
    if all(place == len(runs) for place in places.values()):
        return Ids(tuple(runs), tuple(places))
    return MixedIds(tuple(runs), tuple(places), tuple(places.values()))


def sorted_parts(parts: Sequence[Part]) -> Ids:
    """Returns these ids, each once: the range ids sorted and joined into runs, and then the keys in their order."""
    keys = tuple(each for each in parts if isinstance(each, bytes))
    return united(Ids(tuple(each for each in parts if not isinstance(each, bytes)), keys))


def once_each(parts: Sequence[Part]) -> Sequence[Part]:
    """Returns the same ids in the same order, without repeats: an id keeps its first place. A run is joined to the
    one before it if it continues that run."""
    if len(parts) < 2:
        return parts
    found: list[Part] = []
    keys: set[bytes] = set()
    untaken = _Untaken([part for part in parts if not isinstance(part, bytes)])
    for part in parts:
        if not isinstance(part, bytes):
            for start, end in untaken.take(*part):
                if found and not isinstance(last := found[-1], bytes) and sum(last) == start:
                    found[-1] = (last[0], end - last[0])
                else:
                    found.append((start, end - start))
        elif part not in keys:
            keys.add(part)
            found.append(part)
    return found


class _Untaken:
    """Removes repeated ids from runs that may overlap: ``take`` gives out each id only once. All calls together
    take little longer than sorting the runs."""

    def __init__(self, runs: Sequence[tuple[int, int]]) -> None:
        bounds = sorted({bound for start, count in runs for bound in (start, start + count)})
        self._ends = dict(pairwise(bounds))
        """The starts and ends of all runs cut the ids into *pieces*. This has the pieces that ``take`` has not
        given out yet: the key is a piece's start, the value its end (exclusive)."""
        self._taken_until: dict[int, int] = {}
        """For each piece that was given out, by its start: a number up to which (exclusive) all ids from that start
        on were given out. ``take`` jumps there, and so skips many pieces in one step."""

    def take(self, start: int, count: int) -> list[tuple[int, int]]:
        """Returns those ids of this run that no earlier call has returned, as pieces (start, exclusive end). The
        run must be one of those that ``__init__`` got."""
        taken = []
        passed = []
        at = start
        while at < start + count:
            passed.append(at)
            if (end := self._ends.pop(at, None)) is None:
                at = self._taken_until[at]
            else:
                taken.append((at, end))
                at = end
        for each in passed:
            self._taken_until[each] = at
        return taken


def run_texts(ids: Ids) -> list[str]:
    """Returns the text forms of a batch: "100-199" for a run of range ids, and one text for each other id."""
    return [id_text(part) if isinstance(part, bytes) else _run_text(*part) for part in parts_of(ids)]


def _run_text(start: int, count: int) -> str:
    return str(start) if count == 1 else f"{start}-{start + count - 1}"


def parse_runs(texts: Iterable[str]) -> Ids:
    """The inverse of ``run_texts``, except for what ``in_order`` changes. Raises ValueError."""
    return in_order(parse_parts(texts))


def parse_parts(texts: Iterable[str]) -> list[Part]:
    """Returns the run or key that each text stands for. Raises ValueError."""
    parts: list[Part] = []
    for text in texts:
        first, dash, last = text.partition("-")
        start = parse_id(first)
        end = parse_id(last) if dash else start
        if isinstance(start, bytes):
            if dash:
                raise ValueError(f"id={_shown(text)} must be one id: only numbers form a range")
            parts.append(start)
        elif isinstance(end, int) and start <= end:
            parts.append((start, end - start + 1))
        else:
            raise ValueError(f"id={_shown(text)} must be a range such as 100-199")
    return parts


def united(ids: Ids) -> Ids:
    """Returns the same ids, each once. Range ids are in order, in as few runs as possible."""
    return Ids(joined(ids.runs), tuple(dict.fromkeys(ids.keys)))


def joined(runs: Iterable[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    """Returns the same range ids in order, in as few runs as possible."""
    found: list[tuple[int, int]] = []
    end = 0  # of the last run, exclusive
    for start, count in sorted(runs):
        if found and start <= end:
            end = max(end, start + count)
            found[-1] = (found[-1][0], end - found[-1][0])
        else:
            end = start + count
            found.append((start, count))
    return tuple(found)


def ids_of(task_ids: Iterable[TaskId]) -> Ids:
    """Returns a batch of these single ids. Consecutive range ids become runs."""
    runs: list[tuple[int, int]] = []
    keys: list[bytes] = []
    for task_id in task_ids:
        if isinstance(task_id, bytes):
            keys.append(task_id)
        elif runs and runs[-1][0] + runs[-1][1] == task_id:
            runs[-1] = (runs[-1][0], runs[-1][1] + 1)
        else:
            runs.append((task_id, 1))
    return Ids(tuple(runs), tuple(keys))
