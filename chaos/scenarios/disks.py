"""Scenarios 13, 22 to 26 and 36: faults of clocks and disks, and nodes that lost their data."""

from __future__ import annotations

import errno
import resource
import shutil
from collections.abc import Callable
from pathlib import Path

from oncekeeper.chaos.harness.nodes import WAIT_S
from oncekeeper.chaos.harness.set_ups import ANYWHERE
from oncekeeper.chaos.harness.shim import Shim, no_compiler
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.scenarios.gather import applied_by
from oncekeeper.chaos.scenarios.run import scenario
from oncekeeper.chaos.scenarios.stage import S, Stage
from oncekeeper.chaos.strike_and_heal import Fault, now_ns

HOUR_NS = 3_600 * S
FULL_BYTES = 1  # the limit for the size of files: every write beyond the first byte of a file fails
USUAL_LEASES = {"session_timeout_ms": 4000, "heartbeat_ms": 1000, "fence_margin_ms": 1000}
FAR_BEHIND = {"journal_entries_max": 200}


def shimmed(stage: Stage, *nodes: str) -> dict[str, Shim]:
    """Restarts these nodes with the library for clock and disk faults (chaos/harness/shim.py). No fault is on
    yet."""
    shims = {}
    for node in nodes:
        shims[node] = Shim(stage.nodes.folder, node)
        stage.nodes.stop(node)
        stage.nodes.start(node, env=shims[node].environment)
    stage.nodes.wait_up()
    return shims


def slow_syncs(name: str, shims: dict[str, Shim], sync_ms: int) -> Fault:
    def tell(ms: int) -> None:
        for shim in shims.values():
            shim.tell(sync_ms=ms)

    return Fault(name, tuple(shims), lambda: tell(sync_ms), lambda: tell(0))


@scenario(
    13,
    "wall clocks an hour apart, then strobing",
    "leases and leaders are unaffected",
    needs=no_compiler,
    set_ups=ANYWHERE,
)
def clocks_jump(stage: Stage) -> None:
    """One node's clock is an hour ahead, and one an hour behind. Then the clocks of all nodes jump to and fro."""
    names = stage.nodes.names
    shims = shimmed(stage, *names)

    def bend(offsets_ns: list[int]) -> None:
        for shim, offset_ns in zip(shims.values(), offsets_ns, strict=True):
            shim.tell(wall_ns=offset_ns)

    def heal() -> None:
        bend([0] * len(names))

    began = now_ns()
    with stage.no_submit_fails():
        with stage.during(Fault("clocks an hour apart", names, lambda: bend([HOUR_NS, -HOUR_NS, 0]), heal)):
            stage.flow()
            stage.hold(2.0)
        with stage.during(Fault("clocks strobe", names, lambda: bend([-HOUR_NS, HOUR_NS, 0]), heal)):
            for _ in range(20):
                bend([stage.random.choice((-1, 0, 1)) * HOUR_NS for _ in names])
                stage.hold(0.1)
            stage.flow()
    ended = now_ns()

    stage.afterwards.append(
        lambda history: [
            f"{each.node} stopped leading term {each.term} while only wall clocks jumped"
            for each in history.leaders
            if not each.leads and began < each.t_ns < ended
        ]
    )


@scenario(22, "no file of the leader may grow", "it stops, the others go on", smoke=True)
def disk_full(stage: Stage) -> None:
    nodes = stage.nodes
    node = nodes.leader()
    pid = nodes.pid(node)

    def limit(bytes_max: int) -> None:
        if nodes.is_running(node) and nodes.pid(node) == pid:
            _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (bytes_max, hard))

    def heal() -> None:
        limit(resource.RLIM_INFINITY)
        nodes.start_dead(node)

    fault = Fault("disk full", (node,), lambda: limit(FULL_BYTES), heal)
    with stage.during(fault):
        nodes.leader(nodes.others(node))
        stage.flow()
        eventually(
            f"{node} stops: it can promise nothing any more", lambda: not nodes.is_running(node), WAIT_S
        )
    nodes.wait_up()


@scenario(23, "each fsync of the leader takes 0.4 s longer", "slower only", needs=no_compiler)
def disk_slow(stage: Stage) -> None:
    nodes = stage.nodes
    node = nodes.leader()
    with stage.during(slow_syncs("slow fsync", shimmed(stage, node), 400)):
        stage.flow(20, 60.0)
        stage.hold(3.0)
        stage.notes.append(f"each fsync of {node} took 400 ms longer; {nodes.leader()} leads now")


@scenario(
    23,
    "each fsync of every node takes 0.5 s longer",
    "one leader stays, tasks go on",
    needs=no_compiler,
    settings=USUAL_LEASES,
)
def disks_slow(stage: Stage) -> None:
    shims = shimmed(stage, *stage.nodes.names)
    before = stage.nodes.roles()
    with stage.during(slow_syncs("slow fsync", shims, 500)):
        for _ in range(3):
            stage.hold(3.0)
            stage.flow(5, 60.0)
    after = stage.nodes.roles()
    stage.expect(before == after, f"roles and terms were {before}, and are {after}")


@scenario(23, "fsync of the leader fails with EIO", "it stops, another leads", needs=no_compiler)
def disk_fails(stage: Stage) -> None:
    nodes = stage.nodes
    node = nodes.leader()
    (shim,) = shimmed(stage, node).values()

    def heal() -> None:
        shim.tell()
        nodes.start_dead(node)

    fault = Fault("fsync fails", (node,), lambda: shim.tell(sync_errno=errno.EIO), heal)
    with stage.during(fault):
        eventually(f"{node} stops: what it wrote may be lost", lambda: not nodes.is_running(node), 30.0)
        stage.flow()
    nodes.wait_up()


# --- damage while the node is down --------------------------------------------------------------------------------


def _newest_segment(directory: Path) -> Path:
    files = (path for path in directory.rglob("*") if path.is_file() and path.stat().st_size > 4096)
    return max(files, key=lambda path: (path.stat().st_mtime_ns, path.name))


def _damaged(stage: Stage, name: str, damage: Callable[[Path], str]) -> None:
    """Kills a node, damages its journal, and starts it again."""
    nodes = stage.nodes
    node = stage.random.choice(nodes.names)
    stage.hold(0.5)  # so that the journal gets some more entries
    fault = nodes.killed(node)

    def strike() -> None:
        fault.strike()
        stage.notes.append(f"{node}: {damage(nodes.raft_dir(node))}")

    with stage.during(Fault(name, (node,), strike, fault.heal)):
        stage.flow()
    nodes.wait_up()


@scenario(24, "the end of a journal is cut off", "cut to the last good record")
def journal_torn(stage: Stage) -> None:
    def tear(raft: Path) -> str:
        segment = _newest_segment(raft / "journal")
        data = segment.read_bytes()
        # The end of the file is zeros, because space is reserved in advance. Damage only the part that was used.
        end = len(data.rstrip(b"\0"))
        cut = stage.random.randrange(1, 9)
        with segment.open("r+b") as file:
            file.seek(end - cut)
            file.write(bytes(cut))
            file.truncate(max(end - cut, len(data) - cut if len(data) == end else len(data)))
        return f"the last {cut} bytes of {segment.name} are gone"

    _damaged(stage, "journal torn", tear)


@scenario(25, "one bit of a journal is flipped", "it does not vote, and rebuilds from its peers", smoke=True)
def journal_flipped(stage: Stage) -> None:
    def flip(raft: Path) -> str:
        segment = _newest_segment(raft / "journal")
        data = segment.read_bytes()
        at = stage.random.randrange(1024, len(data.rstrip(b"\0")) * 3 // 4)
        with segment.open("r+b") as file:
            file.seek(at)
            file.write(bytes([data[at] ^ 1 << stage.random.randrange(8)]))
        return f"one bit of byte {at} of {segment.name} was flipped"

    _damaged(stage, "journal flipped", flip)


@scenario(36, "a node comes back with nothing that Raft had stored", "never two majorities")
def node_replaced(stage: Stage) -> None:
    def wipe(raft: Path) -> str:
        shutil.rmtree(raft)
        return "everything that Raft had stored is gone"

    _damaged(stage, "node replaced", wipe)


@scenario(
    36,
    "one node loses its disk, another is down, the third is behind",
    "nobody leads before the one that is down is back",
    smoke=True,
)
def disk_lost(stage: Stage) -> None:
    """Only the leader and one follower have the newest entries. Then the leader is down, and the follower loses its
    disk. The third node is behind, and must not be elected by a voter that has forgotten everything."""
    nodes = stage.nodes
    leader = nodes.leader()
    # Do not ask again who leads: after an election in between, one node would have two of the three parts.
    behind, forgetful = stage.random.sample([each for each in nodes.names if each != leader], 2)
    with stage.during(nodes.killed(behind)):
        stage.flow(80)
        with nodes.faults.standing(nodes.killed(leader)):
            nodes.kill(forgetful)
            shutil.rmtree(nodes.raft_dir(forgetful))
            nodes.start(behind, forgetful)
            for _ in range(30):
                led = [node for node, (role, _) in nodes.roles().items() if role == "leader"]
                stage.expect(not led, f"{led} leads by the vote of {forgetful}, which had lost its disk")
                if led:
                    break
                stage.hold(0.1)
    nodes.wait_up()
    stage.notes.append(
        f"{behind} was behind, {forgetful} lost its disk, {leader} was down: nobody led for 3 s"
    )


@scenario(
    26,
    "a follower is down while the others shorten their journals",
    "full resync, equal digest",
    settings=FAR_BEHIND,
)
def far_behind(stage: Stage) -> None:
    """A follower is down for longer than the others keep their journals."""
    nodes = stage.nodes
    node = stage.random.choice(nodes.followers())
    first = nodes.ask(node, "/v1/status?local=1")
    began = int(first["applied_index"]) if first else 0
    with stage.during(nodes.killed(node)):

        def gone() -> bool:
            seen = nodes.ask(nodes.leader(), "/v1/status?local=1")
            return bool(seen and int(seen["applied_index"]) > began + 600)

        eventually("600 entries are applied without it", gone, WAIT_S, 0.1)
    nodes.wait_up()
    applied = applied_by(nodes.witness_path(node))
    missing = sum(index not in applied for index in range(began, began + 600))
    stage.expect(
        missing > 300, f"{node} applied all but {missing} of 600 entries one by one: no snapshot came"
    )
    stage.notes.append(f"{node} was 600 entries behind; {missing} of them came as a snapshot")
