"""Programs submit single tasks to a real cluster on any log, while its shared writer is killed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.chaos.workload.sink import EFFECT, Sink
from oncekeeper.dedup.ids import id_text, parse_id
from tests.support.real_cluster import RealCluster
from tests.support.releases import SECOND, check_out

PROGRAM = Path(__file__).with_name("single_submits.py")
MIXED = ("delay", "after", "key", "plain")


class Programs:
    """Processes of tests/support/single_submits.py. Those that still run at the end of the block are killed."""

    def __init__(self, cluster: RealCluster) -> None:
        self._cluster = cluster
        self._processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Programs:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self, *kinds: str, env: Mapping[str, str] | None = None) -> None:
        command = [sys.executable, "-P", PROGRAM, self._cluster.cluster.dir, *kinds]
        with self._file(len(self._processes)).open("wb") as out:
            env = {**os.environ, **(env or {})}
            self._processes.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=out, env=env))

    def _file(self, number: int) -> Path:
        return self._cluster.home / f"told-{number}"

    def told(self) -> list[list[dict[str, Any]]]:
        """The whole lines of each program."""
        texts = (self._file(number).read_text() for number in range(len(self._processes)))
        return [[json.loads(line) for line in text.split("\n")[:-1]] for text in texts]

    def use_writer(self, tasks: int = 60) -> None:
        """Waits until a shared writer has confirmed so many more tasks."""

        def confirmed() -> int:
            assert [each.poll() for each in self._processes] == [None] * len(self._processes)
            return sum(lines[-1]["by_writer"] for lines in self.told() if lines)

        wanted = confirmed() + tasks
        eventually("the writer confirms tasks", lambda: confirmed() >= wanted)

    def end(self) -> None:
        for process in self._processes:
            process.communicate(timeout=WAIT_S)
            assert process.returncode == 0

    def kill(self) -> None:
        for process in self._processes:
            with process:
                process.kill()

    def acknowledged(self) -> list[dict[str, Any]]:
        """Writes all submits into the cluster's history, and returns the acknowledged ones."""
        lines = [line for lines in self.told() for line in lines]
        for line in lines:
            self._cluster.acknowledged(map(parse_id, line["ids"]), line["handler"], line["acknowledged"])
        return [line for line in lines if line["acknowledged"]]


def writers(cluster: RealCluster) -> set[tuple[str, int]]:
    """(node, pid) of each shared writer that was started so far."""
    said = r"the writer is process (\d+)"
    return {(node, int(pid)) for node in cluster.nodes for pid in re.findall(said, cluster.log_text(node))}


def judge(cluster: RealCluster, programs: Programs) -> None:
    """Each task took effect once, after the task before it. No key was called new twice."""
    lines = programs.acknowledged()
    ids = {line["ids"][0] for line in lines}
    eventually("all have taken effect", lambda: ids <= {each for each, _, _ in cluster.sink.read()})
    cluster.check()
    effects = [each for each in Sink.read(cluster.sink) if each.what == EFFECT]
    assert Counter(each.id_text for each in effects) == Counter(ids)
    places = {each.id_text: at for at, each in enumerate(effects)}
    assert [
        line for line in lines if "after" in line and places[line["after"]] > places[line["ids"][0]]
    ] == []
    assert [line for line in lines if effects[places[line["ids"][0]]].t_ns / 1e9 < line.get("due_s", 0)] == []
    assert set(Counter(line["ids"][0] for line in lines if line["was_new"]).values()) == {1}


def the_writer_and_its_node_are_killed(cluster: RealCluster) -> None:
    with Programs(cluster) as programs:
        for _ in range(3):
            programs.start(*MIXED)
        programs.use_writer()
        ((_, pid),) = first = writers(cluster)
        os.kill(pid, signal.SIGKILL)
        ((node, _),) = eventually("the next writer", lambda: writers(cluster) - first)
        programs.use_writer()
        cluster.kill(node)
        eventually("another node's writer", lambda: {name for name, _ in writers(cluster)} - {node})
        programs.use_writer()
        programs.end()
    cluster.up(node)
    judge(cluster, programs)


def old_and_new_programs_submit_the_same_keys(cluster: RealCluster, folder: Path) -> None:
    """Only for a log that looks up keys. Release 0.1.1 stores each key in the partition of its hash."""
    with Programs(cluster) as programs:
        programs.start(*["key"] * 4, env={"PYTHONPATH": str(check_out(SECOND, folder / SECOND))})
        for _ in range(2):
            programs.start(*["key"] * 4)

        def have_met() -> bool:
            old, *new = (
                {(line["ids"][0], line.get("was_new")) for line in lines} for lines in programs.told()
            )
            later = {task_id for lines in new for task_id, was_new in lines if was_new is False}
            won, lost = ([task_id for task_id, was_new in old if was_new is it] for it in (True, False))
            return len(later.intersection(won)) >= 30 and len(lost) >= 30

        programs.use_writer(400)
        eventually("each side was the first with some keys", have_met)
        programs.end()
    assert {line["by_writer"] for line in programs.told()[0]} == {0}
    judge(cluster, programs)
    # The last release also appends a task whose key it finds. No other key may be in the log twice.
    lines = [(number, line) for number, lines in enumerate(programs.told()) for line in lines]
    firsts = Counter({line["ids"][0] for _, line in lines})
    again = Counter(line["ids"][0] for number, line in lines if number == 0 and line.get("was_new") is False)
    assert Counter(id_text(each.id) for each in cluster.history.placed) == firsts + again
