"""The power fails while programs submit through the shared writer: each task that they were told of is there.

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

from oncekeeper.chaos.simulation.machines.disk import Loss
from oncekeeper.log.embedded.log import open_log
from tests.support.log_cluster import data_directory, working
from tests.support.log_suite import everything
from tests.support.powerloss import Kind, PowerLossRecorder
from tests.support.shared_commits import listening

PROGRAMS, TASKS = 3, 16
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


def test_a_writer_that_answers_before_the_sync_is_seen_to_lose_tasks(tmp_path, start):
    assert any(losses(*record(tmp_path, start(working), ANSWERS_BEFORE_THE_SYNC), tmp_path / "left"))
