"""Coroutines and checks in real worker processes: they share one event loop."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.worker.messages import Ended, Mode
from tests.support.hostile_deeds import ASYNC_DEEDS
from tests.support.recorder import lines
from tests.support.worker_pool import bench, body


async def test_checks_answer_true_false_or_unsure(tmp_path: Path) -> None:
    async with bench(tmp_path) as it:
        answers = [body(answer=text) for text in ("yes", "no", "", "raise")]
        ends = await it.run("bad.checked", *answers, mode=Mode.CHECK)
        assert [end.ended for end in ends] == [Ended.TRUE, Ended.FALSE, Ended.UNSURE, Ended.UNSURE]
        assert ends[3].error == "RuntimeError: the database is away"
        (end,) = await it.run("bad.checked", body(answer="id"), mode=Mode.CHECK, start=77)
        assert end.ended is Ended.TRUE, "a check sees the task's id and fence"
        assert await it.states("bad.nothing", b"{}", mode=Mode.CHECK) == [Ended.UNSURE]


async def test_a_check_that_kills_its_worker_is_unsure(tmp_path: Path) -> None:
    async with bench(tmp_path) as it:
        (end,) = await it.run("bad.checked", body(answer="die"), mode=Mode.CHECK)
        assert (end.ended, end.error) == (Ended.UNSURE, "the worker exited with status 9")


async def test_an_async_check_runs_on_the_loop_of_the_handlers_whose_clients_it_may_use(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path) as it:
        assert await it.states("bad.uses_loop", b"{}") == [Ended.DONE]
        assert await it.states("bad.uses_loop", b"{}", mode=Mode.CHECK) == [Ended.TRUE]


async def test_a_strategy_that_answers_with_a_number_cannot_tell(tmp_path: Path) -> None:
    async with bench(tmp_path, io_threads=1) as it:
        ends = await it.run("bad.counted", b"{}", b"{}", mode=Mode.CHECK)
        assert [(end.ended, end.error) for end in ends] == [
            (Ended.UNSURE, "TypeError: bad.counted: the check must answer True, False or None, not 2")
        ] * 2


async def test_a_handler_whose_subtask_another_one_cancelled_is_in_doubt_and_has_not_failed(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path / "work") as it:
        disturbed = it.submit("bad.nap_in_subtask", [body(path=str(tmp_path / "met"))])
        await eventually_async("it runs", lambda: lines(tmp_path / "met"))
        assert await it.states("bad.cancel_all", b"{}") == [Ended.DONE]
        assert [end.ended for end in await it.ends(disturbed, 1)] == [Ended.TIMED_OUT]


async def test_handlers_that_run_on_uvloop_cannot_harm_it_either(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ONCE_TEST_UVLOOP", "1")
    deeds = [deed for deed in ASYNC_DEEDS if not deed.startswith("raises")]
    async with bench(tmp_path / "work") as it:
        for deed in deeds:
            (end,) = await it.run("bad.misbehave", body(path=str(tmp_path / "effects"), do=deed))
            assert (end.ended, end.results) == (Ended.DONE, (b'"uvloop"',))
        assert lines(tmp_path / "effects") == deeds
