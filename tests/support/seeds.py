"""Which seeds the long tests play, and which one finds a planted bug."""

import warnings
from collections.abc import Callable, Container, Iterable

import pytest


def nightly(kept: Container[object], cases: Iterable[object]) -> list[object]:
    """Returns cases for ``parametrize``. `make nightly` plays those in ``kept``, and `make search` the others."""
    return [
        pytest.param(each, marks=[pytest.mark.nightly] + [pytest.mark.search] * (each not in kept))
        for each in cases
    ]


def divided(start: int, middle: int, end: int) -> list[object]:
    """Returns two ranges of seeds for ``parametrize``: one for `make nightly`, and one for `make search`."""
    return nightly([range(start, middle)], [range(start, middle), range(middle, end)])


def seed_that_finds(finds: Callable[[int], object], seeds: Iterable[int], known: int | None = None) -> int:
    """Returns a seed for which ``finds`` is true. Tries ``known`` first, by default the first of ``seeds``.

    A change of the code may shift the course of a seed. Then the others are tried, and a warning names the one to
    write into the test."""
    tried = [*dict.fromkeys(seeds if known is None else (known, *seeds))]
    found = next(filter(finds, tried), None)
    assert found is not None, f"none of {len(tried)} seeds finds the planted bug"
    if found != tried[0]:
        warnings.warn(f"the test would be quicker if it began with seed {found}", stacklevel=2)
    return found


def raising(play: Callable[[int], object], *errors: type[Exception]) -> Callable[[int], bool]:
    """Returns a function that says whether a seed raises one of these errors."""

    def finds(seed: int) -> bool:
        try:
            play(seed)
        except errors:
            return True
        return False

    return finds
