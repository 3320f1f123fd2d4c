"""Whom the pools blame for a crash, and the processes in which the suspects of a crash run one at a time."""

from __future__ import annotations

from pathlib import Path

from oncekeeper.dedup.ids import Ids
from oncekeeper.worker.messages import Culprit, Ended, Mode, Work
from tests.support.worker_pool import Bench, bench, body


def submit_apart(it: Bench, handler: str, arguments: bytes) -> int:
    it.number += 1
    ids = Ids(((it.number, 1),))
    it.pools.submit(Work(it.number, Mode.RUN, handler, ids, 5, 2, 0, (arguments,), runs_apart=True))
    return it.number


def how(it: Bench, number: int) -> list[tuple[Ended, Culprit]]:
    return [(part.ended, part.culprit) for each in it.reports if each.number == number for part in each.parts]


async def test_a_crash_in_a_process_apart_is_the_tasks_own_and_harms_no_other(tmp_path: Path) -> None:
    """Without CPU workers, a CPU handler runs on threads like any other."""
    go = tmp_path / "go"
    async with bench(tmp_path / "work", cpu_workers=0, isolated_workers=2) as it:
        shared = it.submit("bad.leave", [body(how="_exit")])
        await it.ends(shared, 1)
        ordinary = it.submit("bad.wait_for", [body(path=str(go))])
        innocent = submit_apart(it, "bad.wait_for", body(path=str(go)))
        poison = submit_apart(it, "bad.leave", body(how="_exit"))
        await it.ends(poison, 1)
        go.touch()
        coroutine = submit_apart(it, "bad.nap_async", body(pause_s=0.0))
        for number in (ordinary, innocent, coroutine):
            assert [part.ended for part in await it.ends(number, 1)] == [Ended.DONE]
        assert how(it, shared) == [(Ended.CRASHED, Culprit.ANY_TASK)]
        assert how(it, poison) == [(Ended.CRASHED, Culprit.ITSELF)]
