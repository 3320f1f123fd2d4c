"""Each process of Celery's own worker is killed, paused or stopped, and each task still takes effect once."""

from __future__ import annotations

import os
import random
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from celery import chord

from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.node.cluster.locks import lock_holder
from tests.support import searches
from tests.support.own_workers import OwnShop, a_canvas_survives_kills, own_shop
from tests.support.places import up_and_down
from tests.support.postgres import running_postgres
from tests.support.programs import children, run_program
from tests.support.real_postgres import log_url

pytestmark = pytest.mark.nightly

NO_LAPSE = {"grace_ms": 3_600_000}
"""So only testimony can end a claim within a test."""
QUICK = 20


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[OwnShop]:
    with own_shop(tmp_path, NO_LAPSE, task_ignore_result=True) as running:
        yield running


def is_gone(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    return True


def nodes(shop: OwnShop) -> list[int]:
    """Returns the pids of the supervisor and the node."""
    return [lock_holder(shop.data / lock) for lock in ("supervisor.lock", "nodes/n1/node.lock")]


def kill_together(pids: list[int]) -> None:
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def occupy(shop: OwnShop) -> list[int]:
    """Lets a task run in a pool of one, with claimed tasks behind it. Returns the pids of it and its program."""
    for _ in range(60):  # so that the node learns that they are short
        shop.quick.delay("warm")
    eventually("they have run", lambda: len(shop.effects("warm")) == 60)
    shop.command("wait", "--idle", "--timeout", "60")
    shop.command("queue", "pause", "celery")
    shop.set("trap slow")
    for _ in range(QUICK + 1):
        shop.quick.delay("behind")
    shop.command("queue", "resume", "celery")
    return [int(pid) for pid in eventually("it runs", lambda: shop.effects("slow-began"))[0].split()]


def only_the_running_task_is_in_doubt(shop: OwnShop, pids: list[int]) -> None:
    eventually("it is in doubt", lambda: shop.in_state("suspect"))
    assert all(map(is_gone, pids))
    shop.set("go slow")
    eventually("the others have run", lambda: len(shop.effects("behind")) >= QUICK)
    eventually("nothing runs", lambda: not shop.in_state("running"))
    assert len(shop.in_state("suspect")) == 1
    assert [len(shop.effects(each)) for each in ("slow-began", "slow", "behind", "warm")] == [1, 0, QUICK, 60]


@pytest.mark.parametrize(
    ("victims", "pool"),
    [
        pytest.param("main", "prefork", marks=pytest.mark.search),
        ("main", "threads"),
        pytest.param("main", "solo", marks=pytest.mark.search),
        pytest.param("companion", "prefork", marks=pytest.mark.search),
        ("companion", "solo"),
        ("companion reaper", "prefork"),
        ("main companion reaper supervisor", "prefork"),
        ("main pool companion reaper nodes", "prefork"),
    ],
)
def test_after_a_kill_only_the_running_task_is_in_doubt(shop: OwnShop, victims: str, pool: str):
    worker = shop.start("-c", "1", "-P", pool).ready()
    pids = occupy(shop)
    known = {
        "main": [worker.process.pid],
        "pool": pids[:1],
        "companion": [worker.companion],
        "reaper": [worker.reaper],
        "nodes": nodes(shop),
        "supervisor": nodes(shop)[:1],
    }
    kill_together([pid for each in victims.split() for pid in known[each]])
    assert worker.process.wait(WAIT_S) != 0
    shop.start().ready()
    only_the_running_task_is_in_doubt(shop, pids)


def test_a_cold_shutdown_leaves_only_the_running_task_in_doubt(shop: OwnShop):
    worker = shop.start("-c", "1").ready()
    pids = occupy(shop)
    worker.end(signal.SIGQUIT)
    assert nodes(shop) == [0, 0]
    shop.start().ready()
    only_the_running_task_is_in_doubt(shop, pids)


def test_after_a_restart_of_the_machine_all_claimed_tasks_are_in_doubt_at_once(shop: OwnShop):
    worker = shop.start("-c", "1").ready()
    pids = occupy(shop)
    kill_together([worker.process.pid, worker.companion, worker.reaper, *nodes(shop), *pids])
    shop.start(OK_BOOT_ID="another").ready()
    eventually(
        "all have run or are in doubt",
        lambda: len(shop.in_state("suspect")) + len(shop.effects("behind")) == QUICK + 1,
    )
    assert shop.in_state("suspect")  # more than one if the kill came before the others were given back
    assert len(shop.effects("slow-began")) == 1


@pytest.mark.parametrize("pool", searches.first(1, ["prefork", "threads", "solo"]))
def test_a_warm_shutdown_finishes_the_running_task_and_gives_the_others_back(shop: OwnShop, pool: str):
    worker = shop.start("-c", "1", "-P", pool, "--pidfile", str(shop.home / "pid")).ready()
    occupy(shop)
    worker.process.terminate()
    eventually("it stops", lambda: "Warm shutdown" in worker.log.read_text())
    shop.set("go slow")
    assert (worker.process.wait(WAIT_S), nodes(shop), (shop.home / "pid").exists()) == (0, [0, 0], False)
    assert list((shop.data / "workers").iterdir()) == []
    shop.start().ready()
    shop.command("wait", "--idle", "--timeout", "60")
    assert (shop.effects("slow"), len(shop.effects("behind")), shop.in_state("suspect")) == (
        ["done"],
        QUICK,
        {},
    )


@pytest.mark.parametrize("paused", ["companion", "all"])
def test_a_task_is_killed_at_the_end_of_its_grace_before_its_check_is_asked(tmp_path: Path, paused: str):
    with own_shop(tmp_path, {"worker_lease_ms": 5000, "grace_ms": 2000}) as shop:
        worker = shop.start().ready()
        result = shop.delegate.delay("slow")
        pids = [int(pid) for pid in eventually("it runs", lambda: shop.effects("slow-began"))[0].split()]
        other = shop.start().ready()
        stopped = [worker.companion, *([worker.process.pid, *pids] if paused == "all" else ())]
        try:
            for pid in stopped:
                os.kill(pid, signal.SIGSTOP)
            eventually("the other worker runs it", lambda: len(shop.effects("slow-began")) == 2)
            assert all(map(is_gone, pids))
        finally:
            for pid in stopped[:2]:
                os.kill(pid, signal.SIGCONT)
        shop.set("go slow")
        eventually("it has ended", lambda: shop.effects("slow"))
        assert (other.end(), result.state) == (0, "SUCCESS")
        shop.held.delay(name="later")
        eventually("the first worker goes on", lambda: shop.effects("later"))
        assert shop.effects("slow") == ["done"]


def test_two_workers_share_one_cluster_which_outlives_either_and_its_own_death(tmp_path: Path):
    with own_shop(tmp_path) as shop:
        first, last = (each.ready() for each in (shop.start(), shop.start("-P", "threads")))
        before = nodes(shop)
        if before[0] in children(last.companion):
            first, last = last, first
        assert (first.end(), nodes(shop)) == (0, before)
        shop.delegate.delay("slow")
        eventually("it runs", lambda: shop.effects("slow-began"))
        kill_together(before)
        shop.held.delay(name="next")
        eventually("the cluster is back", lambda: shop.effects("next"))
        shop.set("go slow")
        assert (last.end(), nodes(shop)) == (0, [0, 0])
        assert [len(shop.effects(each)) for each in ("slow-began", "slow", "next")] == [1, 1, 1]


def test_a_worker_with_addresses_and_a_workers_token_testifies_for_its_predecessor(shop: OwnShop):
    with up_and_down(shop.home):
        env = shop.command("cluster", "env", "--role", "worker")
        env |= {"CELERY_BROKER_URL": "oncekeeper://", "TMPDIR": str(shop.home)}
        refused = shop.start(**env | {"ONCEKEEPER_TOKEN": "wrong"})
        assert refused.process.wait(WAIT_S) == 1
        assert "does not accept ONCEKEEPER_TOKEN" in refused.log.read_text()
        worker = shop.start("-c", "1", **env).ready()
        pids = occupy(shop)
        kill_together([worker.process.pid, worker.companion, worker.reaper])
        successor = shop.start(**env).ready()
        only_the_running_task_is_in_doubt(shop, pids)
        shop.set("trap after first")
        (shop.checked.s(name="first") | shop.held.s(name="second")).delay()
        eventually("the chain has ended", lambda: shop.effects("second"))
        assert (successor.end(), shop.effects("first"), shop.effects("second")) == (0, ["[]"], ["[None]"])


@pytest.mark.parametrize(
    ("seed", "turns"),
    # The first two turns of seed 0 kill each kind of process.
    [(0, 2), *(pytest.param(seed, 4, marks=pytest.mark.search) for seed in range(5))],
)
def test_chains_with_checks_take_effect_once_under_random_kills(shop: OwnShop, seed: int, turns: int):
    chance = random.Random(seed)
    names = []
    for turn in range(turns):
        worker = shop.start("--max-tasks-per-child", "40").ready()
        for number in range(100):
            names += f"{turn}-{number}-a", f"{turn}-{number}-b"
            (shop.checked.si(name=names[-2]) | shop.checked.si(name=names[-1])).delay()
            if number == 50:
                kill_together([pid for pid in children(worker.process.pid) if pid != worker.reaper][:1])
        others = [worker.companion, worker.reaper, *nodes(shop)]
        kill_together([worker.process.pid, *(pid for pid in others if pid and chance.random() < 0.6)])
    shop.start().ready()

    def effects() -> Counter[str]:
        words = (line.split()[0] for line in (shop.home / "effects").read_text().splitlines())
        return Counter(word for word in words if word != "signal")

    eventually("all have run", lambda: len(effects()) == len(names))
    shop.command("wait", "--idle", "--timeout", "60")
    assert effects() == Counter(names)


FIXTURE_TESTS = """
import pytest
from oncekeeper import current_task

@pytest.fixture(scope="session")
def celery_config():
    return {"broker_url": "oncekeeper://", "result_backend": "cache+memory://"}

@pytest.mark.parametrize("celery_worker_pool", ["solo", "threads"])
def test_task(celery_app, celery_worker, celery_worker_pool):
    @celery_app.task(name=celery_worker_pool)
    def handler():
        return current_task().handler

    celery_worker.reload()
    assert handler.delay().get(timeout=120) == f"celery.{celery_worker_pool}"
"""


def test_the_fixture_celery_worker_runs_a_task_that_is_declared_after_its_start(tmp_path: Path):
    (tmp_path / "test_it.py").write_text(FIXTURE_TESTS)
    run_program(
        [sys.executable, "-m", "pytest", "-p", "celery.contrib.pytest"], cwd=tmp_path, timeout=3 * WAIT_S
    )
    assert not lock_holder(tmp_path / "oncekeeper-data" / "supervisor.lock")


@pytest.mark.parametrize(
    ("options", "settings"),
    [
        ("--max-tasks-per-child 1 -B -s {home}/beat", {}),
        ("--max-memory-per-child 1 --autoscale 2,0", {}),
        ("--prefetch-multiplier 1", {"worker_pool_start_method": "spawn"}),
        ("-P gevent", {}),
    ],
)
def test_each_kind_of_pool_keeps_time_limits_and_terminates(
    tmp_path: Path, options: str, settings: dict[str, str]
):
    with own_shop(tmp_path, NO_LAPSE, **settings) as shop:
        worker = shop.start(*options.format(home=tmp_path).split()).ready()
        late = shop.wait.apply_async(("late",), time_limit=5)
        revoked = shop.wait.delay("revoked")
        (shop.held.s(name="first") | shop.held.s(name="second")).delay()
        eventually("it runs", lambda: shop.effects("revoked"))
        revoked.revoke(terminate=True)
        shop.command("wait", "--idle", "--timeout", "60")
        assert (list(shop.in_state("dead")), shop.in_state("suspect")) == ([late.id], {})
        assert (worker.end(), type(late.result).__name__, revoked.state) == (
            0,
            "TimeLimitExceeded",
            "REVOKED",
        )
        assert [len(shop.effects(each)) for each in ("late", "revoked", "first", "second")] == [1, 1, 1, 1]


def test_a_chord_counts_a_member_that_ends_in_the_main_process(tmp_path: Path):
    with own_shop(tmp_path, NO_LAPSE) as shop:
        shop.start("-c", "1", "--soft-time-limit", "2").ready()
        soft = shop.wait.delay("soft")
        result = chord([shop.echo.s(1), shop.hang.s("member")], shop.held.s(name="callback")).delay()
        shop.command("wait", "--idle", "--timeout", "60")
        assert (soft.result, result.state) == ("soft", "FAILURE")
        assert (shop.effects("member"), shop.effects("callback")) == (["hangs"], [])


def test_the_cluster_of_one_machine_keeps_the_order_of_a_backlog_and_of_a_tasks_links(tmp_path: Path):
    with own_shop(tmp_path) as shop:
        steps = [shop.held.si(at, name="step") for at in range(40)]
        for each in steps[:20]:
            each.delay()
        shop.echo.apply_async((1,), link=steps[20:])
        shop.start("-c", "1").ready()
        eventually("all have run", lambda: len(shop.effects("step")) == 40)
        assert shop.effects("step") == [f"[{at}]" for at in range(40)]


def test_a_canvas_survives_kills_with_the_log_in_postgresql(tmp_path: Path):
    with running_postgres() as port:
        a_canvas_survives_kills(tmp_path, {"log": log_url(port)})


def test_a_request_that_outlives_its_killed_worker_is_not_sent_again(shop: OwnShop):
    first = shop.start("-c", "1").ready()
    shop.transfer.delay("late", "hangs", 3.5)
    eventually("it has sent", lambda: shop.effects("late"))
    shop.start("-c", "1").ready()
    shop.set("sent late")  # the request is on its way from now on
    first.end(signal.SIGKILL)
    eventually("it is decided", lambda: shop.in_state("executed") or len(shop.effects("late")) > 1)
    assert shop.effects("late") == ["sent"]
