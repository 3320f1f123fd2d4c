"""Words for people: the names of states, counted nouns, and lengths of time."""

from __future__ import annotations

from collections.abc import Sequence

STATE_NAMES = {"dead": "dead letter", "suspect": "in doubt"}
"""The states that JSON and Python call by another name than people do."""


def state_name(state: str) -> str:
    return STATE_NAMES.get(state, state)


def in_state(state: str) -> str:
    """Returns the words that follow "it is"."""
    return "a dead letter" if state == "dead" else state_name(state)


def counted(number: int, noun: str, plural: str = "") -> str:
    """Returns "1 task", or "2,000 tasks". ``plural``: if an added s does not make it, as with "tasks wait"."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def counted_in(number: int, state: str) -> str:
    return counted(number, "dead letter") if state == "dead" else f"{number:,} {state_name(state)}"


def is_worker(holder: str) -> bool:
    """Whether the holder of a claim is a remote worker. The name of a node has no slash."""
    return "/" in holder


def named(holder: str) -> str:
    """Returns "node n1", or "worker web-7/4f…"."""
    return f"{'worker' if is_worker(holder) else 'node'} {holder}"


def begun(sentence: str) -> str:
    """Returns the text with a capital first letter."""
    return sentence[:1].upper() + sentence[1:]


def with_and(words: Sequence[str]) -> str:
    return words[0] if len(words) == 1 else ", ".join(words[:-1]) + " and " + words[-1]


def span_text(milliseconds: float) -> str:
    """Returns a length of time, rounded for people: "35 ms", "1.5 s", "12 minutes", "2.5 hours", "3 days"."""
    if 0 < milliseconds < 1:
        return f"{milliseconds:.1g} ms"
    if round(milliseconds) < 1000:
        return f"{max(0, round(milliseconds))} ms"
    for unit, unit_ms, digits, below in (
        ("s", 1e3, 1, 120),
        ("minutes", 6e4, 0, 120),
        ("hours", 3.6e6, 1, 48),
    ):
        if (number := round(milliseconds / unit_ms, digits)) < below:
            return f"{number:g} {unit}"
    return f"{round(milliseconds / 8.64e7, 1):g} days"
