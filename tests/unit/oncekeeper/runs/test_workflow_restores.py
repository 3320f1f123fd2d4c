"""After a restore, the check of an older run's step is asked before the step starts."""

from oncekeeper.dedup.ids import Ids
from oncekeeper.runs.names import ParentLink, step_key
from oncekeeper.runs.restores import DOUBT_S, IDS_A_SECOND, birth_of, may_have_run
from oncekeeper.workflows import receive
from tests.support.workflow_shop import Shop


def test_a_step_that_ran_in_the_lost_time_does_not_run_again(oncekeeper_cluster, monkeypatch):
    shop = Shop()
    run = shop.workflow(lambda: [receive("go"), shop.do("charge"), shop.do("ship")]).submit()
    oncekeeper_cluster.advance("1h")
    shop.done.append("charge")
    leapt = Ids(((oncekeeper_cluster.wall_ms // 1000 * IDS_A_SECOND, 1),))
    monkeypatch.setattr(
        "oncekeeper.worker.attempt_runner.may_have_run",
        lambda key, _, now_ms: may_have_run(key, leapt, now_ms),
    )
    run.send("go")
    assert (run.result(), shop.done) == ([None, "CHARGE", "SHIP"], ["charge", "ship"])


def _key(birth, is_child=False):
    return step_key(ParentLink("7", birth, 1, "shop.flow", "default"), 1, is_child)


def test_only_runs_from_before_a_recent_restore_are_in_doubt_and_so_are_their_children():
    restored_s = 1_800_000_000
    leapt = Ids(((restored_s * IDS_A_SECOND + 5, 1),))
    now_ms = (restored_s + 60) * 1000
    older, newer = (birth_of("", 1000 * second, "a") for second in (restored_s - 1, restored_s + 1))
    child = birth_of(_key(older, is_child=True), now_ms, "b")
    assert child == birth_of(_key(older, is_child=True), 0, "c")
    births = (older, child, "0123456789ab", newer)
    assert [may_have_run(_key(each), leapt, now_ms) for each in births] == [True, True, True, False]
    assert not may_have_run(_key(older), Ids(((5, 1),)), now_ms)
    assert not may_have_run(_key(older), leapt, now_ms + 1000 * DOUBT_S)
