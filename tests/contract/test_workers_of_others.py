"""A worker that somebody else wrote, and that has defects, costs nothing but its own tasks: the node goes on."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import msgspec
import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.dedup.ids import Ids
from oncekeeper.node.pools import report_receiver, supervisor
from oncekeeper.node.pools import slot as slots
from oncekeeper.node.pools.events import PoolSettings, Printed, WorkerFailed, WorkerStartError
from oncekeeper.node.pools.handed import Handed
from oncekeeper.node.pools.process import WorkerProcess
from oncekeeper.node.pools.slot import Slot
from oncekeeper.worker.frames import ReportFrame, WorkerHello
from oncekeeper.worker.messages import Ended, HandlerInfo, Mode, Part, Report, Work, readable
from oncekeeper.worker.work_journal import RUN_OUT, Journal
from tests.support.worker_pool import Bench, bench, body, ended_workers, is_running

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "worker"
INFO = HandlerInfo("letters.send", "io", "short", False, 10_000, 5, 1000, 60_000, "check", "default")
LATER = Part(0, 1, Ended.RAISED, again_ms=2**60)


def worker_that(folder: Path, former: str, changed: str) -> None:
    """Copies the example, with a defect."""
    text = (EXAMPLE / "worker.py").read_text()
    assert former in text
    (folder / "letters.py").write_text((EXAMPLE / "letters.py").read_text())
    program = folder / "worker.py"
    program.write_text(f"#!{sys.executable}\n{text.replace(former, changed)}")
    program.chmod(0o755)


async def test_a_program_that_starts_no_task_is_not_asked_for_ever(tmp_path: Path) -> None:
    worker_that(tmp_path, "time.CLOCK_BOOTTIME", "time.CLOCK_REALTIME")  # so the lease seems to have ended
    async with bench(tmp_path / "work", app="letters:app", app_dir=tmp_path, program="worker.py") as it:
        it.pools.set_lease(2**60)
        # As the coordinator does with tasks that have not started. All come back before the process dies.
        for _ in range(report_receiver.REFUSED_MAX + 1):
            it.submit("letters.send", [body(to="ann")])
        (ended, *_) = await ended_workers(it)
        assert "no task starts, although the node's lease is valid" in ended.why
        await eventually_async("a pause", lambda: any(isinstance(each, WorkerFailed) for each in it.events))


async def test_a_program_that_does_not_obey_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "EXIT_S", 0.1)
    worker_that(tmp_path, 'elif name == "stop":', "elif not name:")
    async with bench(tmp_path / "work", app="letters:app", app_dir=tmp_path, program="worker.py") as it:
        (former,) = it.pids()
        await it.pools.change("")
        await eventually_async("the process with the former code is gone", lambda: not is_running(former))
        assert await it.states("letters.send", body(to="ann")) == [Ended.DONE]


async def test_a_program_of_another_kind_gets_the_usual_signals(tmp_path: Path) -> None:
    (tmp_path / "worker").write_text("#!/bin/sh\ngrep SigIgn /proc/self/status\n")
    (tmp_path / "worker").chmod(0o755)
    it = Bench(tmp_path / "work", PoolSettings(program="worker"), "letters:app", tmp_path, 1)
    with pytest.raises(WorkerStartError, match="the worker exited with status 0"):
        await it.pools.start()

    def ignored() -> list[int]:
        said = [each.line.text for each in it.events if isinstance(each, Printed)]
        return [int(text.removeprefix("SigIgn:"), 16) for text in said]

    await eventually_async("the worker tells which signals it ignores", ignored)
    assert not ignored()[0] & 1 << (signal.SIGPIPE - 1)


@pytest.mark.parametrize(
    ("message", "rule"),
    [
        (ReportFrame((Report(1, (), -5, 0, 0, 1),)), "Expected `int` >= 0 - at `$[1][0].started_ms`"),
        (ReportFrame((Report(1, (LATER,), 0, 0, 0, 1),)), "at `$[1][0].parts[0][7]`"),
        (WorkerHello(1, (msgspec.structs.replace(INFO, kind="thread"),)), "at `$[2][0][1]`"),
        (WorkerHello(1, (msgspec.structs.replace(INFO, on_doubt="ask"),)), "at `$[2][0][8]`"),
    ],
)  # fmt: skip
def test_numbers_and_names_that_would_stop_the_node_are_refused(
    message: WorkerHello | ReportFrame, rule: str
) -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message))
    assert rule in str(caught.value)


def test_results_that_nobody_could_read_are_dropped() -> None:
    parts = (
        Part(0, 2, Ended.DONE, (b"no JSON", b"1")),
        Part(2, 1, Ended.DONE, (b"[",)),
        Part(3, 1, Ended.RAISED),
    )
    first, second, third = readable(Report(1, parts, 0, 0, 0, 1)).parts
    assert (first.results, second.results, third) == ((b"null", b"1"), None, parts[2])
    assert "a result was dropped" in first.error
    assert "a result was dropped" in second.error


async def test_a_task_that_has_run_out_is_stopped_also_right_after_a_boot(tmp_path: Path) -> None:
    slot = Slot("io", Journal(tmp_path / "io0.journal", 1, "boot", 512 * 1024))
    work = Work(1, Mode.RUN, "letters.send", Ids(((1, 1),)), 5, 1, 600_000, (b"{}",))
    record = slot.journal.put(Mode.RUN, 5, work.ids, 1)
    assert record is not None
    slot.handed[1] = Handed(work, INFO, record, slot.journal)
    slot.process = WorkerProcess(*[lambda *_: None] * 4)  # type: ignore[arg-type]
    slot.journal.cells[0] = 10**9
    slot.journal.cells[1] = record.entry << 32
    assert slot.scan(2 * 10**9).to_cancel == []
    slot.journal.cells[0] = RUN_OUT
    assert slot.scan(2 * 10**9).to_cancel == [(0, RUN_OUT)]


async def test_a_journal_with_a_wrong_position_and_no_pulse_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "SILENT_COMPUTED_NS", 0)
    slot = Slot("io", Journal(tmp_path / "io0.journal", 1, "boot", 512 * 1024))
    work = Work(1, Mode.RUN, "letters.send", Ids(((1, 2),)), 5, 1, 100, (b"{}", b"{}"))
    record = slot.journal.put(Mode.RUN, 5, work.ids, 2)
    assert record is not None
    slot.handed[1] = handed = Handed(work, INFO, record, slot.journal)
    slot.process = WorkerProcess(*[lambda *_: None] * 4)  # type: ignore[arg-type]
    slot.process.pid = 1
    slot.journal.cells[0] = 1
    slot.journal.cells[1] = record.entry << 32 | 77
    found = slot.scan(10**18)
    assert (len(found.to_cancel), found.is_silent, handed.hung()) == (1, False, 2)
