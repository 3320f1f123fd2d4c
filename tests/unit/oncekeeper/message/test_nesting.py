"""A body that nodes might not be able to read is refused at the submit."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from oncekeeper import App, InvalidTask
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.message import nesting
from oncekeeper.message.nesting import DEPTH_MAX, is_too_deep, split_objects

TEXTS = st.text('[]{}"\\a', max_size=6)
VALUES = st.recursive(TEXTS, lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner), max_leaves=12)


def depth_of(value: object) -> int:
    if not isinstance(value, list | dict):
        return 0
    return 1 + max(map(depth_of, value.values() if isinstance(value, dict) else value), default=0)


def nested(depth: int) -> bytes:
    return b'{"tree":' + b"[" * (depth - 1) + b"]" * (depth - 1) + b"}"


@given(VALUES, st.integers(0, 4))
def test_brackets_and_quotes_in_strings_are_no_levels(value: object, most: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(nesting, "DEPTH_MAX", most)
        assert is_too_deep(json.dumps(value).encode()) == (depth_of(value) > most)


@given(st.lists(st.dictionaries(TEXTS, VALUES, max_size=2), max_size=4))
def test_objects_are_split_where_they_end(values: list[object]) -> None:
    texts = [json.dumps(value).encode() for value in values]
    assert list(split_objects(b",".join(texts))) == texts


def test_a_body_at_the_limit_runs_and_a_bad_one_is_refused(oncekeeper_cluster: InMemoryCluster) -> None:
    app = App("trees")

    @app.task
    def count(tree: list[Any]) -> int:
        return len(tree)

    oncekeeper_cluster.use(app)
    assert app.client.submit("trees.count", nested(DEPTH_MAX)).result() == 1
    with pytest.raises(InvalidTask, match="body: is nested more than 500 levels deep"):
        app.client.submit("trees.count", nested(DEPTH_MAX + 1))
    with pytest.raises(InvalidTask, match="nested"):
        count.submit(json.loads(nested(DEPTH_MAX + 1))["tree"])
    for broken in (b'{"tree":', b'{"tree":[]},{"tree":[]}'):
        with pytest.raises(InvalidTask, match="body: "):
            app.client.submit("trees.count", broken)
