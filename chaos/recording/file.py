"""Writes and reads ``history.jsonl``: a history with one event in each line, sorted by time.

``event`` names a class of chaos/recording/events.py, and the other fields of the line are those of this class.
Reading gives the same history that was written, so a run can be checked again at any time, also on another machine.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum
from itertools import chain
from pathlib import Path
from typing import Any, Final, get_args

import msgspec

from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording import first_format
from oncekeeper.chaos.recording.events import History
from oncekeeper.dedup.ids import id_text, parse_id
from oncekeeper.message.formats import too_new
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Fact, Result, Verdict
from oncekeeper.text.text_files import lines_in

FIELDS: Final[Mapping[type[h.HistoryEvent], str]] = {
    h.Submitted: "submitted",
    h.SubmitFailed: "refused",
    h.Started: "starts",
    h.Effect: "effects",
    h.CancelTold: "cancels",
    **dict.fromkeys(get_args(h.Decision), "decisions"),
    h.SessionChanged: "sessions",
    h.Operation: "operations",
    h.Lease: "leases",
    h.Position: "positions",
    h.Digest: "digests",
    h.Counted: "counted",
    h.Placed: "placed",
    h.Kept: "kept",
    h.Fault: "faults",
    h.Led: "leaders",
    h.Memory: "memory",
    h.Promise: "promises",
}
"""The attribute of the history that has the events of each class."""
CLASSES: Final = {each.__name__: each for each in FIELDS}
FORMAT: Final = 2
"""A first line without a number also means 2. Format 1 has no such line (chaos/recording/first_format.py)."""
HISTORY: Final = "History"
"""The name in the first line. That line holds the facts about the history that are not events."""


def write(history: History, path: Path) -> None:
    """Writes the history as JSON lines, which ``read`` loads again."""
    about = {
        "event": HISTORY,
        "format": FORMAT,
        "sink_is_exact": history.sink_is_exact,
        "aside": [id_text(each) for each in history.parked],
    }
    encode = msgspec.json.Encoder().encode
    with path.open("wb") as file:
        for line in (about, *map(_line, sorted(_events(history), key=_time))):
            file.write(encode(line) + b"\n")


def _events(history: History) -> Iterator[h.HistoryEvent]:
    for field_name in dict.fromkeys(FIELDS.values()):
        match getattr(history, field_name):
            case dict() as by_id:
                yield from by_id.values()
            case list() as several:
                yield from several
            case h.HistoryEvent() as one:
                yield one


def _time(event: h.HistoryEvent) -> int:
    return next(
        (getattr(event, name) for name in ("t_ns", "called_ns", "since_ns") if hasattr(event, name)), 0
    )


def _line(event: h.HistoryEvent) -> dict[str, Any]:
    line = {"event": type(event).__name__, **msgspec.to_builtins(event)}
    for name in line.keys() & READERS.keys():
        line[name] = _text(getattr(event, name))
    return line


def _text(value: Any) -> Any:
    match value:
        case IntEnum():
            return value.name.lower()
        case tuple():
            return [_text(each) for each in value]
        case int() | bytes():
            return id_text(value)
        case _:
            return value


def read(path: Path | str) -> History:
    """Loads a history. Raises OSError, or ValueError if the file is not a history or has a newer format."""
    history = History()
    with open(path, "rb") as file:
        lines = (msgspec.json.decode(line) for line in lines_in(file) if line.strip())
        try:
            for event in _events_in(lines, history):
                _add(history, event)
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"{path}: is no history of the fault suite: {error!r}") from error
        except (ValueError, msgspec.MsgspecError) as error:
            raise ValueError(f"{path}: {error}") from error
    # Sort by the index of the ledger's log. Decisions of the same entry keep their order.
    history.decisions.sort(key=lambda each: each.index)
    history.sessions.sort(key=lambda each: each.index)
    return history


def _events_in(lines: Iterator[Any], history: History) -> Iterator[h.HistoryEvent]:
    """Yields the events in these lines. Stores the facts that are not events directly in ``history``."""
    if (first := next(lines, None)) is None:
        raise ValueError("the file is empty")  # all invariants would hold
    if why := too_new(first.get("format", 1), FORMAT):
        raise ValueError(why)
    lines = chain((first,), lines)
    if "event" not in first:
        yield from first_format.events_of(
            (msgspec.convert(each, first_format.FirstFormatLine) for each in lines), history
        )
        return
    for line in lines:
        name = line.pop("event")
        if name == HISTORY:
            history.sink_is_exact = line["sink_is_exact"]
            history.parked = set(map(parse_id, line["aside"]))
        else:
            yield CLASSES[name](**{key: _value(key, value) for key, value in line.items()})


def _add(history: History, event: Any) -> None:
    field_name = FIELDS[type(event)]
    match getattr(history, field_name):
        case dict() as by_id:
            by_id[event.id] = event
        case list() as several:
            several.append(event)
        case _:
            setattr(history, field_name, event)


def _value(name: str, value: Any) -> Any:
    return READERS[name](value) if name in READERS else value


def _words(*kinds: type[IntEnum]) -> Callable[[str], IntEnum]:
    return {each.name.lower(): each for kind in kinds for each in kind}.__getitem__


READERS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "id": parse_id,
    "into": parse_id,
    "ids": lambda texts: tuple(map(parse_id, texts)),
    "where": tuple,
    "fact": _words(Fact),
    "outcome": _words(Outcome),
    "result": _words(Result, Verdict),
    "verdict": _words(Verdict),
}
"""The function that reads each field whose type JSON does not have."""
