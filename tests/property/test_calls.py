"""A task is a call: its handler gets what a direct call gets, or ``submit`` refuses or warns, and names the field.
The same holds for results."""

from __future__ import annotations

import logging
import re
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from oncekeeper import App, InvalidTask, UnencodableResult
from oncekeeper.conversion import signature
from oncekeeper.handlers import Handler
from oncekeeper.worker.messages import Ended
from tests.support import drawn_calls
from tests.support.drawn_calls import UNHINTED, Call, described, draw_call, draw_type
from tests.support.seeds import divided
from tests.support.worker_pool import bench

SEEDS = [range(600), *divided(600, 1200, 4000)]


def handler_of(function: Callable[..., Any], keep_types: bool) -> Handler:
    return App("drawn").task(name="call", keep_types=keep_types)(function).handler


def submitted(call: Call, encode: Callable[[], bytes]) -> bytes | None:
    """Returns the body; None if a risky argument was refused or warned of."""
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        try:
            body = encode()
        except InvalidTask as error:
            assert re.split(r"[.:\[]", error.field)[0] in call.risky, f"{error}: {call.source}"  # noqa: PT017
            return None
    ours = [str(each.message) for each in warned if str(each.message).startswith("drawn.")]
    assert all(text.split(": ")[1] in call.risky for text in ours), f"{ours}: {call.source}"
    return None if ours else body


def one(handler: Handler, call: Call) -> bytes:
    return handler.signature.encode(handler.signature.bind(call.args, call.kwargs))


def many(handler: Handler, call: Call) -> bytes:
    return handler.signature.encode_many([call.kwargs or call.args], 0)[0]


def check_calls(seeds: range) -> None:
    for seed in seeds:
        call = draw_call(seed)
        for encode in (one,) if call.args and call.kwargs else (one, many):
            handler = handler_of(call.function, call.keep_types)
            if (body := submitted(call, partial(encode, handler, call))) is not None:
                direct = call.function(*call.args, **call.kwargs)
                assert handler.run(handler.decode(body)) == direct, call.source


@pytest.mark.parametrize("seeds", SEEDS)
def test_a_handler_gets_what_a_direct_call_gets(seeds: range) -> None:
    check_calls(seeds)


def test_it_is_noticed_if_submit_does_not_compare(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signature, "worst_change", lambda *_: None)
    with pytest.raises(AssertionError, match="seed"):
        check_calls(range(300))


def test_it_is_noticed_if_a_body_does_not_say_how_it_was_called(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signature, "mark_of", lambda _: None)
    with pytest.raises(AssertionError, match="seed"):
        check_calls(range(1500))


@pytest.mark.parametrize("seeds", SEEDS)
def test_a_result_arrives_whole_or_is_dropped_or_logged(
    seeds: range, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    for seed in seeds:
        random = Random(seed)
        kind = UNHINTED if random.random() < 0.1 else draw_type(random)
        is_good = bool(kind.good) and (not kind.risky or random.random() < 0.4)
        value = random.choice(kind.good if is_good else kind.risky)

        def returning() -> None: ...

        returning.__annotations__ = {} if kind is UNHINTED else {"return": kind.hint}
        handler = handler_of(returning, random.random() < 0.2)
        told = f"seed {seed}: {value!a} as {kind.hint}"
        caplog.clear()
        try:
            text = handler.encode_result(value)
        except UnencodableResult:
            assert not is_good, told
            continue
        assert not (is_good and caplog.records), told
        arrived = described(handler.signature.decode_result(msgspec.json.decode(text)))
        # The text "7" is the number 7 where the hint says int, because programs in other languages answer so.
        is_converted = re.search("int|bool", str(kind.hint)) and re.search(
            r"'7'|'true'|\b1\b", described(value)
        )
        assert caplog.records or arrived == described(value) or (is_converted and not is_good), told


@pytest.mark.nightly
async def test_a_handler_in_a_real_worker_gets_what_a_direct_call_gets(tmp_path: Path) -> None:
    async with bench(tmp_path, app="tests.support.drawn_calls:app") as pools:
        expected = {}
        for seed in drawn_calls.SAMPLE:
            call = draw_call(seed)
            body = submitted(call, partial(one, handler_of(call.function, call.keep_types), call))
            if body is not None:
                expected[pools.submit(f"drawn.call{seed}", [body], start=seed + 1)] = call
        assert len(expected) > len(drawn_calls.SAMPLE) / 2
        for number, call in expected.items():
            (part,) = await pools.ends(number, 1)
            direct = msgspec.json.encode(call.function(*call.args, **call.kwargs))
            assert (part.ended, part.results) == (Ended.DONE, (direct,)), f"{part.error}: {call.source}"
