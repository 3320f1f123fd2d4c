"""How much of a search runs: of its generated input, its seeds, or the combinations of its cases."""

import itertools
import os
from collections.abc import Iterable

import pytest

IS_WHOLE = "ONCE_TEST_NEW_EXAMPLES" in os.environ


def tries(whole: int) -> int:
    """Returns how many seeds or examples a search gets: in `make test`, a quarter."""
    return whole if IS_WHOLE else -(-whole // 4)


def first(count: int, seeds: Iterable[object]) -> list[object]:
    """Returns the seeds for ``parametrize``. Only `make search` plays those after the first ``count``."""
    return [pytest.param(seed, marks=[pytest.mark.search] * (at >= count)) for at, seed in enumerate(seeds)]


def each_once(*factors: Iterable[object]) -> list[object]:
    """Returns all combinations for ``parametrize``. `make nightly` runs the fewest in which each value of each
    factor occurs, and `make search` the others."""
    lists = [list(factor) for factor in factors]
    kept = {tuple(at % len(each) for each in lists) for at in range(max(map(len, lists)))}
    return [
        pytest.param(
            *(each[at] for each, at in zip(lists, places, strict=True)),
            marks=[pytest.mark.search] * (places not in kept),
        )
        for places in itertools.product(*(range(len(each)) for each in lists))
    ]
