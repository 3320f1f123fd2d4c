"""The power fails while programs submit through the shared writer or a WebSocket: no confirmed task is lost.

A program notes each acknowledged task in a file of the recorded directory. So the recording has the syncs and the
answers in one order, and can be cut after any of them.
"""

import os
import shutil
import subprocess
import sys
from contextlib import closing
from dataclasses import replace

import msgspec
import pytest

from oncekeeper.chaos.simulation.machines.disk import Loss
from oncekeeper.log.embedded.log import open_log
from tests.support.log_cluster import data_directory, working
from tests.support.log_suite import everything
from tests.support.powerloss import Kind, PowerLossRecorder
from tests.support.shared_commits import listening

PROGRAMS = 3
TASKS = 16
PROGRAM = f"""
import asyncio, os, sys, time
from oncekeeper import App
from oncekeeper.storing import writer_link

app, name = App("shop", cluster=sys.argv[1]), sys.argv[2]
told = os.open(sys.argv[1] + "/told", os.O_WRONLY | os.O_APPEND)

@app.task
def charge(order: str) -> None: ...

async def submit(number):
    order = f"{{name}}-{{number}}"
    await charge.options(key=order if number % 2 else None).submit_async(order)
    os.write(told, order.encode())

async def main():
    for first in range(0, {TASKS}, 2):
        await asyncio.gather(submit(first), submit(first + 1))

writer_link.ANSWER_S = writer_link.ALONE_MAX = 1000
link = app.client._routes.committer._writer
while link.want() or not link.is_ready:
    time.sleep(0.01)
print(flush=True)
sys.stdin.read()
asyncio.run(main())
"""
WRITER = "import runpy; runpy.run_module('oncekeeper.node.writer', run_name='__main__')"
ANSWERS_BEFORE_THE_SYNC = """
from oncekeeper.chaos.simulation.mutants.plant import altered
from oncekeeper.log.embedded import log
log.connect = altered(log.connect, "synchronous = FULL", "synchronous = NORMAL")  # only checkpoints sync
"""
THROUGH_SOCKETS = f"""
import asyncio, os, pathlib, sys
from oncekeeper import Client
from oncekeeper.connection import api_client
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.group_commit import store_together
from oncekeeper.node.effects.log_access import LogThread
from oncekeeper.node.operations.shared_submits import SharedSubmits
from tests.support.http_node import TOKEN, FakeNode, serving

directory = pathlib.Path(sys.argv[1])
told = os.open(directory / "told", os.O_WRONLY | os.O_APPEND)
os.environ["ONCEKEEPER_TOKEN"], api_client.SOCKET_AFTER = TOKEN, 0

def program(port, name):
    with Client(f"http://127.0.0.1:{{port}}") as client:
        for number in range({TASKS}):
            order = f"{{name}}-{{number}}"
            client.submit("shop.charge", dict(order=order), key=order if number % 2 else None)
            os.write(told, order.encode())
        assert any(client._routes.nodes()._idle_sockets.values())

async def main():
    node, thread = FakeNode(directory.parent), LogThread(lambda: open_log(directory))
    store = lambda submits: thread.run(lambda log: store_together(log, submits).outcomes)
    node.append = SharedSubmits(node.validate, store).append
    async with serving(node) as call:
        await asyncio.gather(*(asyncio.to_thread(program, call.port, name) for name in range({PROGRAMS})))

asyncio.run(main())
"""


def record(folder, node, bug=""):
    directory = data_directory(folder / "data", [node.address])
    (directory / "told").touch()
    recorder = PowerLossRecorder(directory, folder / "recordings")

    def run(text, last, **streams):
        return subprocess.Popen(
            [sys.executable, "-c", text, directory, str(last)], env=recorder.env(), **streams
        )

    with listening(directory) as listener:
        writer = run(bug + WRITER, os.getpid(), stdin=listener)
    programs = [run(PROGRAM, each, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for each in range(PROGRAMS)]
    try:
        for program in programs:
            program.stdout.readline()
        for program in programs:  # they begin together
            program.stdin.close()
        assert [program.wait() for program in programs] == [0] * PROGRAMS
    finally:
        for process in (writer, *programs):
            with process:
                process.kill()
    recording = recorder.recording()
    told = next(file for path, file, _ in recording.base if path.endswith("/told"))
    writes = [event for event in recording.events if event.kind is Kind.WRITE]
    assert {event.pid for event in writes if event.file != told} == {writer.pid}
    assert sum(event.file == told for event in writes) == PROGRAMS * TASKS
    return recording, told


def record_sockets(folder, bug):
    directory = data_directory(folder / "data", [])
    (directory / "told").touch()
    recorder = PowerLossRecorder(directory, folder / "recordings")
    subprocess.run([sys.executable, "-c", bug + THROUGH_SOCKETS, directory], env=recorder.env(), check=True)
    recording = recorder.recording()
    told = next(file for path, file, _ in recording.base if path.endswith("/told"))
    assert (
        sum(event.kind is Kind.WRITE and event.file == told for event in recording.events) == PROGRAMS * TASKS
    )
    return recording, told


def losses(recording, told, target):
    """Yields the acknowledged tasks that a power loss takes. It comes right after each answer, with the loss of all
    that was not synced, and after each fifth other event, with the loss of any part of it."""
    acknowledged = set()
    for cut, event in enumerate(recording.events, 1):
        if is_answer := event.kind is Kind.WRITE and event.file == told:
            acknowledged.add(event.data.decode())
        elif cut % 5:
            continue
        until = replace(recording, events=recording.events[:cut])
        until.rebuild(target, seed=cut, loss=Loss.ALL if is_answer else Loss.RANDOM)
        with closing(open_log(target)) as log:
            rows = [row for rows in everything(log).values() for row in rows]
        shutil.rmtree(target)
        stored = {msgspec.json.decode(body)["order"] for row in rows for body in row.batch.bodies}
        yield from ((cut, order) for order in acknowledged - stored)


def test_a_power_loss_at_any_moment_takes_no_task_that_the_writer_has_confirmed(tmp_path, start):
    assert list(losses(*record(tmp_path, start(working)), tmp_path / "left")) == []


@pytest.mark.nightly  # a planted bug for the test before this one
def test_a_writer_that_answers_before_the_sync_is_seen_to_lose_tasks(tmp_path, start):
    assert any(losses(*record(tmp_path, start(working), ANSWERS_BEFORE_THE_SYNC), tmp_path / "left"))


@pytest.mark.nightly
@pytest.mark.parametrize("bug", ["", ANSWERS_BEFORE_THE_SYNC], ids=["as it is", "without the sync"])
def test_a_task_that_a_websocket_has_confirmed_is_lost_only_with_a_planted_bug(tmp_path, bug):
    assert any(losses(*record_sockets(tmp_path, bug), tmp_path / "left")) == bool(bug)
