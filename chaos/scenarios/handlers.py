"""Scenarios 31 to 35: faults that clients and handlers make themselves."""

from __future__ import annotations

import sqlite3
import threading
import time
from contextlib import closing

from google_crc32c import value as crc32c

from oncekeeper.chaos.harness.nodes import WAIT_S
from oncekeeper.chaos.harness.set_ups import ANYWHERE
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.recording.events import History
from oncekeeper.chaos.scenarios.run import scenario
from oncekeeper.chaos.scenarios.stage import Stage
from oncekeeper.chaos.workload.load import Kind
from oncekeeper.client import Client
from oncekeeper.dedup.ids import TaskId

SENDERS = 8
POISON = (b"\xff\xfe not json", b'{"hello": "world"}', b"")


@scenario(
    31, "the same keys, submitted by many at once and again", "one execution", smoke=True, set_ups=ANYWHERE
)
def same_key(stage: Stage) -> None:
    keys = [f"order-{number}" for number in range(20)]
    kind = stage.kind("write")

    def submit() -> None:
        for key in keys:
            stage.load.submit(kind, keys=(key,))

    for _ in range(2):
        threads = [threading.Thread(target=submit) for _ in range(SENDERS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        stage.flow()
    stage.notes.append(f"{len(keys)} keys, each submitted {2 * SENDERS} times by {SENDERS} clients at once")


@scenario(
    32,
    "rows that cannot be decoded, unknown handlers, wrong arguments",
    "dead letters; the partitions move on",
)
def poison(stage: Stage) -> None:
    """Writes entries into the log's file that no client would send, and tasks that fit no handler."""
    before = eventually("a status", stage.nodes.status, WAIT_S)["tasks"]["dead"]
    for partition, message in enumerate(POISON):
        put_row(stage.nodes.client, partition, message)
    stage.load.submit(Kind("nobody.home", "check", (b"{}",)), 5)
    stage.load.submit(Kind(stage.kind("write").handler, "check", (b'{"no_such_argument": 1}',)), 5)
    stage.flow()

    def dead(history: History) -> list[str]:
        found = history.counted.dead - before if history.counted else 0
        wanted = len(POISON) + 10
        return [] if found == wanted else [f"{found} dead letters, {wanted} are right"]

    stage.afterwards.append(dead)


def put_row(client: Client, partition: int, message: bytes, count: int = 1, *, crc: int | None = None) -> int:
    """Writes a message into the file of the embedded log, as an append does it. Returns its offset."""
    assert client.cluster.directory is not None
    file = client.cluster.directory / "log" / "tasks.db"
    checksum = crc32c(message) if crc is None else crc
    with closing(sqlite3.connect(file, timeout=10, isolation_level=None)) as database:
        database.execute("BEGIN IMMEDIATE")
        (end,) = database.execute("SELECT end FROM partitions WHERE partition = ?", (partition,)).fetchone()
        database.execute(
            "INSERT INTO batches (place, count, first_id, stored_ms, crc, message) VALUES (?, ?, NULL, ?, ?, ?)",
            (partition << 44 | end, count, time.time_ns() // 1_000_000, checksum, message),
        )
        database.execute("UPDATE partitions SET end = end + ? WHERE partition = ?", (count, partition))
        database.execute("COMMIT")
    client.wake()
    return int(end)


def _befall(stage: Stage, handlers: tuple[str, ...], deed: str) -> list[TaskId]:
    """Submits two tasks for each handler. One has the fault ``deed`` before its effect, and the other after it.
    Returns their ids."""
    nodes = stage.nodes
    pids = {node: nodes.pid(node) for node in nodes.names}
    term = nodes.term()
    traps = [stage.trap(handler, moment, deed) for handler in handlers for moment in ("before", "after")]
    traps = [stage.taken(task_id) for task_id in traps]
    stage.flow()
    stage.expect(
        all(nodes.is_running(node) and nodes.pid(node) == pid for node, pid in pids.items()),
        "a node died with its worker",
    )
    stage.notes.append(f"{len(traps)} tasks: {deed.replace('_', ' ')}; terms {term} to {nodes.term()}")
    return traps


@scenario(
    33, "handlers hang beyond their time to run", "deadline, the slot is freed", smoke=True, set_ups=ANYWHERE
)
def handler_hangs(stage: Stage) -> None:
    stage.were_suspects(_befall(stage, ("hasty", "hasty_reckon"), "hang"))


@scenario(
    34,
    "handlers crash their process, and exhaust its memory",
    "the node lives, the task is suspect",
    smoke=True,
    set_ups=ANYWHERE,
)
def handler_crashes(stage: Stage) -> None:
    stage.were_suspects(_befall(stage, ("write", "reckon", "drift"), "crash"))


@scenario(
    34,
    "a handler takes all the memory it can get",
    "the node lives, the task is suspect",
    settings={"memory_bytes_max": 256 << 20},
    set_ups=ANYWHERE,
)
def handler_eats_memory(stage: Stage) -> None:
    _befall(stage, ("reckon",), "eat_memory")


@scenario(
    35,
    "a handler never lets go of the interpreter's lock",
    "Raft still ticks; deadline, the slot is freed",
    smoke=True,
    set_ups=ANYWHERE,
)
def interpreter_held(stage: Stage) -> None:
    stage.were_suspects(_befall(stage, ("hasty", "hasty_reckon"), "hold_interpreter"))
