"""Only its connection decides whether a remote worker keeps its lease, and one that cannot work ends."""

import os
import signal

import pytest

from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses
from oncekeeper.node.cluster.directory import create
from tests.support.bad_proxy import bad_proxy
from tests.support.recorder import lines, write_module

pytestmark = pytest.mark.nightly

APP = """
import os
from pathlib import Path
from oncekeeper import App, current_worker
from recorder import record, wait_for_file

HOME = Path(__file__).parent
if current_worker() and current_worker().kind == os.environ.get("BROKEN"):
    raise ImportError("a library is gone")
app = App("far", ttr="5m")

@app.task
def echo(name: str, text: str = "") -> str:
    record("effects", name)
    return text

@app.task(kind="cpu")
def compute(name: str) -> None:
    echo(name)

@app.task(keep_result=True)
def split() -> str:
    for number in range(30):
        echo.submit(f"part{number}", "x" * 50_000)
    return "x" * 2_000_000

@app.task
def talk(name: str) -> None:
    for _ in range(200):
        print("x" * 1000)
    (HOME / "talked").touch()
    wait_for_file("go")
    echo(name)
"""


@pytest.fixture
def nodes(tmp_path):
    write_module(tmp_path, "far", APP)
    shared = {"coordinate_only": True}
    cluster = create(
        tmp_path / "data", nodes=1, app="", app_dir=tmp_path, log_settings=shared, tls=False, http_tls=False
    )
    with NodeProcesses(cluster) as made:
        made.start_node("n1")
        made.wait_up()
        yield made


@pytest.fixture
def workers(nodes, tmp_path):
    with WorkerProcesses(nodes.cluster, "far:app", tmp_path, tmp_path / "workers") as made:
        yield made


@pytest.fixture
def proxy(nodes, workers):
    with bad_proxy(str(nodes.cluster.peers["n1"].http)) as made:
        workers.start("w", "--cpu-workers", "0", env={"ONCEKEEPER_CLUSTER": f"http://{made.address}"})
        workers.wait_connected()
        yield made


def submit(nodes, handler, **arguments):
    return nodes.client.submit(f"far.{handler}", arguments, queue="default")


def test_a_task_and_a_result_that_each_take_longer_than_a_lease_need_one_connection(nodes, proxy, tmp_path):
    proxy.bytes_per_s = 250_000
    large = submit(nodes, "echo", name="large", text="x" * 4_000_000)
    small = submit(nodes, "echo", name="small")
    assert (len(large.result(2 * WAIT_S)), small.result(WAIT_S)) == (4_000_000, "")
    assert (sorted(lines(tmp_path / "effects")), proxy.websockets) == (["large", "small"], 1)


def test_submits_and_results_pass_a_limit_for_bodies(nodes, proxy, tmp_path):
    proxy.body_bytes_max = 1 << 20
    handle = submit(nodes, "split")
    handle.result(WAIT_S)
    nodes.wait_idle()
    assert [(each.ending, each.error or "") for each in handle.info().attempts] == [("done", "")]
    assert sorted(lines(tmp_path / "effects")) == sorted(f"part{number}" for number in range(30))


def test_a_worker_whose_output_nobody_reads_works_on_and_drains_after_sighup(nodes, workers, tmp_path):
    os.mkfifo(unread := tmp_path / "unread")
    prefix = ["env", "--default-signal=HUP"]  # the tests may run under nohup
    workers.start("w", "--cpu-workers", "0", prefix=[*prefix, "sh", "-c", f'exec "$@" 2<>{unread}', "-"])
    talking = submit(nodes, "talk", name="talker")
    eventually("the pipe is full", (tmp_path / "talked").exists)
    submit(nodes, "echo", name="next").result(WAIT_S)
    os.killpg(workers.processes["w"].pid, signal.SIGHUP)
    eventually("it drains", lambda: "draining" in str(nodes.client.request("GET", "/v1/workers")))
    (tmp_path / "go").touch()
    talking.result(WAIT_S)
    assert (workers.ended("w"), lines(tmp_path / "effects")) == (0, ["next", "talker"])


def test_a_worker_that_cannot_start_processes_gives_its_tasks_back_and_ends(nodes, workers, tmp_path):
    handles = [submit(nodes, "compute", name=name) for name in "abc"]
    workers.start("broken", "--cpu-workers", "1", env={"BROKEN": "cpu"})
    assert workers.ended("broken") == 1
    last_words = workers.log_text("broken").rpartition("\nerror: ")[2]
    assert last_words.startswith("the worker cannot start its processes")
    assert "a library is gone" in last_words
    workers.start("sound", "--cpu-workers", "1")
    assert [each.result(WAIT_S) for each in handles] == [None] * 3
    assert sorted(lines(tmp_path / "effects")) == ["a", "b", "c"]
