"""Real worker processes under handlers that hang, crash or take too much memory: each costs at most one worker."""

from __future__ import annotations

import resource
from pathlib import Path

import msgspec
import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.context import TaskProgress
from oncekeeper.node.pools import questions, slot
from oncekeeper.node.pools.evidence import read_testimony
from oncekeeper.worker.messages import Culprit, Ended, Mode, Part
from oncekeeper.worker.work_journal import ENTRY_COUNT
from tests.support.hostile_deeds import ASYNC_DEEDS
from tests.support.recorder import lines, record
from tests.support.worker_pool import Bench, bench, body, ended_workers, is_running

DONE = Ended.DONE
RAISED = Ended.RAISED
CRASHED = Ended.CRASHED
TIMED_OUT = Ended.TIMED_OUT
NOT_STARTED = Ended.NOT_STARTED


@pytest.mark.thinned(3)
@pytest.mark.parametrize(
    ("how", "why"),
    [
        pytest.param("_exit", "exited with status 5", marks=pytest.mark.nightly),
        ("segfault", "died of SIGSEGV"),
        pytest.param("kill", "died of SIGKILL", marks=pytest.mark.nightly),
        ("close", "status 0"),
        ("scribble", "a frame of 4294967295 bytes exceeds"),
        ("lie", "work 999 is not its own"),
    ],
)
async def test_a_worker_that_dies_leaves_one_task_in_doubt_and_is_replaced(
    tmp_path: Path, how: str, why: str
) -> None:
    async with bench(tmp_path) as it:
        await it.run("bad.nothing", b"{}")
        ends = await it.run("bad.leave", body(how=""), body(how=how), body(how=""), body(how=""))
        if how == "close":
            # It goes on until it must speak or is killed, and what it did meanwhile stands in the journal. The
            # first may have been told in time: what is finished is told every few milliseconds.
            assert [end.ended for end in ends[:2]] == [DONE] * 2
            assert all("the result was lost" in end.error or end.ended is NOT_STARTED for end in ends[1:])
        else:
            assert [end.ended for end in ends] == [DONE, CRASHED, NOT_STARTED, NOT_STARTED]
            assert why in ends[1].error
            assert ends[0].error == "" or "the result was lost with its worker" in ends[0].error
        assert await it.states("bad.nothing", b"{}") == [DONE]
        ended = await ended_workers(it)
        assert [event.in_doubt for event in ended] == [0 if how == "close" else 1]
        assert (ended[0].killed_for == "crashed") == (how in ("_exit", "segfault", "kill"))


async def test_what_was_running_when_the_worker_was_killed_is_in_doubt_and_the_rest_is_known(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path / "work") as it:
        effects = tmp_path / "effects"
        bodies = [body(path=str(effects), n=n, die_at=6) for n in range(10)]
        ends = [end.ended for end in await it.run("bad.effect", *bodies)]
        assert ends == [DONE] * 6 + [CRASHED] + [NOT_STARTED] * 3
        assert lines(effects) == [str(n) for n in range(7)]
        assert (it.reports[-1].started_ms, it.reports[-1].busy_us) == (0, 0), "nobody knows when it started"


@pytest.mark.nightly
async def test_an_interpreter_that_is_held_for_ever_is_killed_at_its_time_to_run(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        effects = tmp_path / "effects"
        one = body(path=str(effects))
        ends = await it.run("bad.hold_interpreter", one, one)
        assert [end.ended for end in ends] == [TIMED_OUT, NOT_STARTED]
        assert ends[0].error == "killed at its time limit (time_limit=0.3s)"
        assert len(lines(effects)) == 1
        await eventually_async("the worker is gone", lambda: not is_running(int(lines(effects)[0])))
        assert [event.killed_for for event in await ended_workers(it)] == ["ttr"]


async def test_what_a_handler_spawned_dies_with_its_worker(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        pid_file = tmp_path / "child"
        number = it.submit("bad.spawn_child", [body(path=str(pid_file))])
        await eventually_async("the children run", lambda: len(lines(pid_file)) == 3)
        it.pools.stop_task(1)
        assert [end.ended for end in await it.ends(number, 1)] == [TIMED_OUT]
        # At once, and not a little later: a check may be asked now.
        assert [is_running(int(pid)) for pid in lines(pid_file)] == [False] * 3


async def test_withheld_tasks_do_not_start_and_a_running_one_goes_on(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        effects = tmp_path / "effects"
        bodies = [body(path=str(effects), n=n, until=str(tmp_path / "go")) for n in range(2)]
        number = it.submit("bad.effect", bodies)
        slots = it.pools._supervisor.all
        await eventually_async(
            "the first has started",
            lambda: any(each.record.states[0] for slot in slots for each in slot.handed.values()),
        )
        it.pools.withhold([1, 2])
        (tmp_path / "go").touch()
        assert [end.ended for end in await it.ends(number, 2)] == [Ended.DONE, NOT_STARTED]
        assert len(lines(effects)) == 1


@pytest.mark.nightly
async def test_tasks_behind_one_that_hangs_go_to_another_process_long_before_its_time_is_over(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path / "work") as it:
        quick = body(path=str(tmp_path / "e"), n=1)
        hung = it.submit("bad.effect", [body(path=str(tmp_path / "e"), n=0, pause_s=600), quick, quick])
        behind = it.submit("bad.effect", [quick])
        await eventually_async("what waits behind it comes back", lambda: len(it.ended.get(hung, {})) == 2)
        assert [it.ended[hung][position].ended for position in (1, 2)] == [NOT_STARTED] * 2
        await it.pools.stop(0)
        assert [end.ended for end in await it.ends(behind, 1)] == [NOT_STARTED]
        assert [end.ended for end in await it.ends(hung, 3)] == [CRASHED, NOT_STARTED, NOT_STARTED]
        assert lines(tmp_path / "e") == ["0"]


@pytest.mark.nightly
async def test_the_neighbours_of_a_thread_that_hangs_finish_first_and_what_waits_comes_back(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path / "work", io_threads=2) as it:
        one = body(path=str(tmp_path / "e"), pause_s=1.0)
        hung = it.submit("bad.hang", [b"{}"])
        nap = it.submit("bad.nap", [one, one])
        assert [end.ended for end in await it.ends(nap, 2)] == [DONE, NOT_STARTED]
        assert [end.ended for end in await it.ends(hung, 1)] == [TIMED_OUT]
        assert await it.states("bad.async_which", b"{}") == [DONE]
        assert len(lines(tmp_path / "e")) == 1


@pytest.mark.nightly
async def test_what_ends_late_but_before_it_was_killed_is_told_as_it_ended(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        neighbour = it.submit("bad.nap", [body(path=str(tmp_path / "e"), pause_s=1.2)])
        assert await it.states("bad.tidy", body(path=str(tmp_path / "e"), then="return")) == [DONE]
        assert [end.ended for end in await it.ends(neighbour, 1)] == [DONE]
        assert await it.states("bad.async_which", b"{}") == [DONE]
        assert [event.in_doubt for event in await ended_workers(it)] == [0]


@pytest.mark.nightly
async def test_a_coroutine_that_hangs_costs_its_process_and_not_its_neighbours(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        hung = it.submit("bad.hang_async", [body(path=str(tmp_path / "late"), wait_s=0.6)])
        nap = it.submit("bad.nap_async", [body(pause_s=1.0)] * 3)
        assert [end.ended for end in await it.ends(nap, 3)] == [DONE] * 3
        assert [end.ended for end in await it.ends(hung, 1)] == [TIMED_OUT]
        # It was cancelled at its time. What it had left to a thread took effect before the report, or never.
        assert lines(tmp_path / "late") == ["cancelled", "an effect of a thread that nobody can cancel"]


async def test_a_thread_is_interrupted_at_its_time_and_only_its_own_task(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        effects = tmp_path / "effects"
        timed_out = it.submit("bad.time_out", [b"{}"])
        neighbours = it.submit("bad.stay", [body(pause_s=2.0)] * 3)
        gathered = it.submit("bad.gather", [b"{}"])
        hows = ("return", "fail", "raise", "break")
        tidied = it.submit("bad.tidy", [body(path=str(effects), then=then) for then in hows])
        ends = await it.ends(tidied, 4)
        # A doubt remains if the handler lets the interruption pass, or if something fails because of it.
        assert [end.ended for end in ends] == [DONE, RAISED, TIMED_OUT, TIMED_OUT]
        assert ends[1].error == "RuntimeError: nothing was sent"
        assert lines(effects) == ["tidied up"] * 4
        assert [end.error for end in await it.ends(timed_out, 1)] == ["TimeoutError: timed out"]
        assert [end.ended for end in await it.ends(gathered, 1)] == [TIMED_OUT]
        assert [end.ended for end in await it.ends(neighbours, 3)] == [DONE] * 3


@pytest.mark.nightly  # tests/unit/worker/test_worker_threads.py shows the same without processes
async def test_a_process_that_cannot_be_replaced_yet_does_not_use_an_interrupted_thread_again(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path / "work") as it:
        meeting = tmp_path / "meeting"
        # The first process retires, and its long task keeps it alive. So there is no slot for a third one.
        for number in (1, 2):
            it.submit("bad.meet", [body(path=str(meeting), others=3)])
            await eventually_async("a long task runs", lambda count=number: len(lines(meeting)) == count)
            assert await it.states("bad.ask", body(question="slow")) == [DONE]
        assert [end.results for end in await it.run("bad.ask", body(question="mine"))] == [(b'"mine"',)]
        assert it.reports[-1].pid == it.reports[-2].pid


@pytest.mark.nightly
async def test_no_check_is_believed_in_a_process_in_which_a_thread_was_interrupted(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        path = str(tmp_path / "interrupted")
        bodies = [body(path=path, found=found) for found in (False, True)]
        checks = it.submit("bad.fails_later", bodies, mode=Mode.CHECK)
        runs = it.submit("bad.fails_later", bodies, start=3)
        refused = it.submit("bad.is_refused_later", bodies, start=5)
        await eventually_async("all have begun", lambda: len(lines(f"{path}.begun")) == 6)
        it.submit("bad.tidy", [body(path=path, then="return")], start=7)

        reason = (
            "its check's answer did not count, because TimeIsUp had interrupted a task in the same process"
        )
        doubt = f"InDoubt: {reason}. It had raised RuntimeError: no answer"
        assert [(end.ended, end.error) for end in await it.ends(runs, 2)] == [(CRASHED, doubt)] * 2
        # A check's yes outweighs even an error that says "no effect", so another process must ask it.
        doubt = f"InDoubt: {reason}. It had raised RuntimeError: refused"
        assert [(end.ended, end.error) for end in await it.ends(refused, 2)] == [(CRASHED, doubt)] * 2
        await it.ends(checks, 2)
        parts = [part for report in it.reports if report.number == checks for part in report.parts]
        told = {(part.ended, part.culprit, part.error) for part in parts}
        assert told == {(Ended.UNSURE, Culprit.ANY_TASK, f"CheckNotTrusted: {reason}")}
        again = it.submit("bad.fails_later", bodies, mode=Mode.CHECK, runs_apart=True)
        assert [end.ended for end in await it.ends(again, 2)] == [Ended.FALSE, Ended.TRUE]


@pytest.mark.nightly
async def test_a_thread_that_keeps_the_interpreter_does_not_hold_up_others_for_their_whole_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slot, "SILENT_NS", 2_000_000_000)
    monkeypatch.setattr(slot, "SILENT_COMPUTED_NS", 1_000_000_000)
    async with bench(tmp_path / "work") as it:
        meeting = tmp_path / "meeting"
        neighbour = it.submit("bad.meet", [body(path=str(meeting), others=2)])
        await eventually_async("the neighbour runs", lambda: lines(meeting))
        assert await it.states("bad.hold_interpreter_of_others", body()) == [TIMED_OUT]
        assert [end.ended for end in await it.ends(neighbour, 1)] == [CRASHED]
        assert await it.states("bad.stay", body(pause_s=0)) == [DONE]


@pytest.mark.nightly  # another test of this file shows the same of a thread
async def test_a_coroutine_that_blocks_the_event_loop_does_not_hold_up_others_for_their_whole_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slot, "SILENT_NS", 1_000_000_000)
    monkeypatch.setattr(questions, "VALIDATE_S", 0.5)
    monkeypatch.setattr(questions, "VALIDATE_TRIES", 100)
    async with bench(tmp_path / "work") as it:
        held = tmp_path / "held"
        it.submit("bad.hold_event_loop", [body(path=str(held))], ttr_ms=600_000)
        await eventually_async("the event loop is blocked", lambda: lines(held))
        # Another process takes over, also for people who submit tasks.
        assert await it.pools.questions.validate("bad.double", [body(n=1)]) is None
        neighbour = it.submit("bad.nap_async", [body(pause_s=600)])
        # When this one has ended, the one before it has started.
        assert await it.states("bad.nap_async", body(pause_s=0)) == [DONE]
        # This blocks the other process, too. There is no third one, so it is killed at the task's time.
        assert await it.states("bad.hold_event_loop", body(path=str(held))) == [TIMED_OUT]
        assert [end.ended for end in await it.ends(neighbour, 1)] == [CRASHED]
        assert await it.states("bad.nap_async", body(pause_s=0)) == [DONE]


@pytest.mark.nightly
async def test_an_isolated_task_has_a_process_and_a_bound_of_memory_of_its_own(tmp_path: Path) -> None:
    async with bench(tmp_path / "work", app="tests.support.isolated_app:app") as it:
        meeting = str(tmp_path / "meeting")
        works = [it.submit("alone.do", [body(path=meeting, deed=deed)]) for deed in ("crash", "grow", "")]
        ends = [(await it.ends(number, 1))[0] for number in works]
        assert [end.ended for end in ends] == [CRASHED, CRASHED, DONE]
        assert [end.error for end in ends] == ["the worker died of SIGSEGV", "MemoryError", ""]
        assert [event.in_doubt for event in await ended_workers(it)] == [1]


@pytest.mark.nightly
async def test_how_much_memory_a_task_needed_is_measured_though_it_has_freed_it(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        assert await it.states("bad.need", body(mebibytes=50)) == [DONE]
        assert 45 <= it.reports[-1].memory_bytes >> 20 < 100  # some was free before


@pytest.mark.nightly
async def test_a_bound_of_memory_holds_also_on_a_node_without_cpu_workers(tmp_path: Path) -> None:
    async with bench(tmp_path / "work", cpu_workers=0) as it:
        assert await it.states("bad.need", body(mebibytes=50)) == [DONE]
        assert await it.states("bad.need", body(mebibytes=500)) == [CRASHED]


@pytest.mark.nightly
async def test_a_task_can_extend_its_time_and_tell_its_progress(tmp_path: Path) -> None:
    async with bench(tmp_path / "work") as it:
        effects = tmp_path / "effects"
        seen = tmp_path / "seen"
        one = [body(path=str(effects), until=str(seen))]
        works = [
            it.submit(f"bad.take_longer_{how}", one, start=n)
            for n, how in enumerate(("io", "cpu", "async"), 1)
        ]
        await eventually_async(
            "they tell their progress", lambda: all(it.pools.progress(n) for n in (1, 2, 3))
        )
        assert {it.pools.progress(n) for n in (1, 2, 3)} == {TaskProgress(1, 3, "longer than it may")}
        seen.touch()
        for number in works:
            assert [end.ended for end in await it.ends(number, 1)] == [DONE]
        assert it.pools.progress(1) is None
        assert lines(effects) == ["ended"] * 3


@pytest.mark.nightly  # other tests of this file show that neighbours finish first
async def test_what_outran_its_time_costs_no_neighbour_however_long_that_one_may_run(tmp_path: Path) -> None:
    """There is one I/O process, and another one while the first retires. There are never more than two."""
    async with bench(tmp_path / "work") as it:
        long = it.submit("bad.stay", [body(pause_s=4.0)] * 3)
        for _ in range(3):
            assert await it.states("bad.hang_async", body(path=str(tmp_path / "late"), wait_s=600)) == [
                TIMED_OUT
            ]
        assert [end.ended for end in await it.ends(long, 3)] == [DONE] * 3


@pytest.mark.nightly
async def test_a_worker_that_grows_finishes_what_runs_before_it_is_replaced(tmp_path: Path) -> None:
    async with bench(tmp_path, memory_bytes_max=400 << 20) as it:
        grown = next(worker for worker in it.pools.stats().workers if worker.kind == "io")
        meeting = tmp_path / "meeting"
        neighbours = it.submit("bad.meet", [body(path=str(meeting), others=11)] * 10)
        # Near the bound, and not above it: there the neighbours would have only a second.
        assert await it.states("bad.leak", body(mebibytes=380 - (grown.rss_bytes >> 20))) == [DONE]
        await eventually_async("another one takes its place", lambda: len(it.pids()) == 3)
        record(meeting, "they may end now")
        assert [end.ended for end in await it.ends(neighbours, 10)] == [DONE] * 10
        await eventually_async("it was replaced", lambda: grown.pid not in it.pids())
        (ended,) = await ended_workers(it)
        assert (ended.in_doubt, "come near memory_bytes_max" in ended.why) == (0, True)


@pytest.mark.nightly
async def test_a_worker_that_eats_memory_is_killed_by_its_size(tmp_path: Path) -> None:
    async with bench(tmp_path, memory_bytes_max=200 << 20) as it:
        (end,) = await it.run("bad.hog", body(mebibytes=800))
        assert end.ended is CRASHED
        assert "memory_bytes_max=209715200" in end.error
        assert [event.killed_for for event in await ended_workers(it)] == ["memory"]


async def test_evidence_of_doubts_is_forgotten_once_the_ledger_has_closed_them(tmp_path: Path) -> None:
    async with bench(tmp_path, cpu_workers=0) as it:
        doubts = it.pools._supervisor.doubts
        number = it.submit("bad.checked", [body(answer="")])
        await it.ends(number, 1)
        handed = it.pools._dispatcher._handed[number]
        for fence in range(1, 2 * ENTRY_COUNT):
            handed.work = msgspec.structs.replace(handed.work, fence=fence)
            doubts.keep(handed, Part(0, 1, CRASHED))
            it.pools.forget_doubts(lambda: {7, fence})  # noqa: B023 - called at once
        assert not it.pools.stats().doubts_dropped
    evidence = read_testimony(tmp_path, 1)
    assert evidence.complete
    assert 7 in {told.fence for told in evidence.facts}


@pytest.mark.nightly
async def test_without_a_bound_memory_is_unlimited(tmp_path: Path) -> None:
    async with bench(tmp_path, memory_bytes_max=0) as it:
        (end,) = await it.run("bad.stay", body(pause_s=0.2))
        own_limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
        assert (end.ended, end.results) == (DONE, (str(own_limit).encode(),))


async def test_a_check_that_kills_its_worker_is_unsure(tmp_path: Path) -> None:
    async with bench(tmp_path) as it:
        (end,) = await it.run("bad.checked", body(answer="die"), mode=Mode.CHECK)
        assert (end.ended, end.error) == (Ended.UNSURE, "the worker exited with status 9")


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


@pytest.mark.nightly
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


def blame(it: Bench, number: int) -> list[tuple[Ended, Culprit]]:
    return [(part.ended, part.culprit) for each in it.reports if each.number == number for part in each.parts]


@pytest.mark.nightly
async def test_a_crash_in_a_process_apart_is_the_tasks_own_and_harms_no_other(tmp_path: Path) -> None:
    """Without CPU workers, a CPU handler runs on threads like any other."""
    go = tmp_path / "go"
    async with bench(tmp_path / "work", cpu_workers=0, isolated_workers=2) as it:
        shared = it.submit("bad.leave", [body(how="_exit")])
        await it.ends(shared, 1)
        ordinary = it.submit("bad.wait_for", [body(path=str(go))])
        innocent = it.submit("bad.wait_for", [body(path=str(go))], runs_apart=True)
        poison = it.submit("bad.leave", [body(how="_exit")], runs_apart=True)
        await it.ends(poison, 1)
        go.touch()
        coroutine = it.submit("bad.nap_async", [body(pause_s=0.0)], runs_apart=True)
        for number in (ordinary, innocent, coroutine):
            assert [part.ended for part in await it.ends(number, 1)] == [Ended.DONE]
        assert blame(it, shared) == [(Ended.CRASHED, Culprit.ANY_TASK)]
        assert blame(it, poison) == [(Ended.CRASHED, Culprit.ITSELF)]
