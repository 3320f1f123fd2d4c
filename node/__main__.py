"""Runs one node: ``python -m oncekeeper.node --config FILE``.

The exit code is 0 after a graceful stop, and 2 if starting again would not help: the configuration is wrong, or the
data is damaged, of another cluster or of a newer format.
"""

from __future__ import annotations

import argparse
import asyncio
import errno
import os
import signal
import sys
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

from oncekeeper.connection.discovery import DEV_LOCK
from oncekeeper.host.background import keep_running
from oncekeeper.host.libraries import TooOld, require_for_nodes
from oncekeeper.host.systems import IS_LINUX, NEEDS_LINUX
from oncekeeper.node.cluster.config import ConfigError, NodeConfig, load_config, parse_flags
from oncekeeper.node.cluster.directory import read_secret
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.node.cluster.free_ports import is_this_machine
from oncekeeper.node.cluster.locks import Locked, hold_lock, is_held
from oncekeeper.node.cluster.log_files import rotate_own
from oncekeeper.node.cluster.quick_imports import quick_imports
from oncekeeper.node.cluster.spawning import die_with
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG, EXIT_LOCKED, PULSE_S
from oncekeeper.raft.consensus.lean_import import import_pysyncobj


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m oncekeeper.node", description="Run one node of a cluster."
    )
    parser.add_argument("--config", required=True, type=Path, help="the node's TOML file")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="overrides the file")
    parser.add_argument("--die-with", type=int, default=0, metavar="PID", help=argparse.SUPPRESS)
    parser.add_argument("--standby", action="store_true", help=argparse.SUPPRESS)
    asked = parser.parse_args(arguments)
    if asked.die_with:
        die_with(asked.die_with, signal.SIGKILL)
    if asked.standby and not wait_for_a_line():
        return 0
    try:
        return run(asked.config, asked.set, is_dev=asked.standby)
    except (ConfigError, TooOld) as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_BAD_CONFIG
    except Locked as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_LOCKED
    except ClusterError as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_BAD_CONFIG if isinstance(error, Unfit) else 1


def wait_for_a_line() -> bool:
    """Imports the node's modules, and waits until there is a line on standard input. Returns False if the input is
    closed first. So `oncekeeper dev` can replace a node without waiting for the imports."""
    import_modules()
    return bool(sys.stdin.readline())


def import_modules() -> None:
    with quick_imports():
        import_pysyncobj()
        import oncekeeper.node.system  # noqa: F401


def run(path: Path, pairs: list[str], is_dev: bool = False) -> int:
    """Raises ConfigError, TooOld, Locked (the node runs already), or ClusterError (its data cannot be used)."""
    if not IS_LINUX and not is_dev:
        raise Unfit(NEEDS_LINUX)
    require_for_nodes()
    config = load_config(path, parse_flags(pairs))
    read_secret(config.cluster_dir)
    config.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    # The process holds this lock until it ends. Two processes of one node would write one journal, and ruin it.
    with hold_lock(config.data_dir / "node.lock", f"node {config.node_id}"):
        return _run_loop(config)


class Unfit(ClusterError):
    """The data is damaged, of another cluster or of a newer format, or this is not Linux. Starting again would not
    help."""


def _run_loop(config: NodeConfig) -> int:
    import_modules()
    from oncekeeper.errors import LogUnusable
    from oncekeeper.node.history.history_file import HistoryUnusable
    from oncekeeper.node.system import run_node
    from oncekeeper.raft.ledger.codec import CodecError
    from oncekeeper.raft.ledger.ledger import NewerLedger
    from oncekeeper.raft.storage.recovery import JournalDamaged, JournalRefused
    from oncekeeper.raft.storage.snapshot_store import SnapshotDamaged, SnapshotGap, SnapshotRefused
    from oncekeeper.raft.storage.store import StoreLost

    try:
        return _run_on_best_loop(_tended(run_node(config), config.data_dir, config.cluster_dir))
    except (LogUnusable, HistoryUnusable) as error:
        # The reason may be a full disk, so let the supervisor try again.
        raise ClusterError(str(error)) from error
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            if hosts := [each.host for each in (config.raft, config.http) if not is_this_machine(each.host)]:
                # The address may come later, as at a boot, so let the supervisor try again.
                raise ClusterError(
                    f"{config.node_id} cannot listen at {hosts[0]}, which is no address of this machine. Give the "
                    "machine that address again. Or, if the cluster has other nodes, move the data directory away, "
                    f"and run where ca.key is: oncekeeper node replace {config.node_id} NEW_ADDRESS"
                ) from error
            raise
        own = config.peers[config.node_id]
        raise ClusterError(
            f"another process has a port of {config.node_id}: {error.strerror}; stop that process, or change "
            f"nodes.{config.node_id} in {config.cluster_dir / 'cluster.json'} (raft={own.raft}, http={own.http}, "
            f"wake={own.wake})"
        ) from error
    except (JournalRefused, SnapshotRefused, NewerLedger) as error:
        raise Unfit(str(error)) from error
    except CodecError as error:
        raise Unfit(f"the ledger's snapshot in {config.data_dir / 'raft'} cannot be used: {error}") from error
    except (JournalDamaged, SnapshotDamaged, SnapshotGap, StoreLost) as error:
        # This happens only in a cluster of one node. In others, a damaged store is moved away, and the node learns
        # everything from its peers.
        raise Unfit(str(error)) from error


async def _tended(node: Coroutine[Any, Any, int], data_dir: Path, cluster_dir: Path) -> int:
    """Runs the node. Meanwhile rotates its log, shows its supervisor that the event loop turns (``StopTime`` in
    node/cluster/supervisor.py), and notices whether `oncekeeper dev` runs."""
    from oncekeeper.node.telemetry.outcome_logger import OutcomeLogger

    def look_for_dev() -> None:
        with suppress(OSError):
            OutcomeLogger.is_watched = is_held(cluster_dir / DEV_LOCK)

    def tend() -> None:
        rotate_own(data_dir / "node.log")
        with suppress(OSError):  # a disk that fails stops the node in another way
            os.utime(data_dir / "node.lock")
        look_for_dev()

    async def keep_tending() -> None:
        while True:
            await asyncio.sleep(PULSE_S)
            await asyncio.to_thread(tend)

    look_for_dev()
    tending = keep_running("tending the node's files", keep_tending)
    try:
        return await node
    finally:
        tending.cancel()


def _run_on_best_loop(work: Coroutine[Any, Any, int]) -> int:
    try:
        import uvloop
    except ImportError:
        return asyncio.run(work)
    return uvloop.run(work)


if __name__ == "__main__":
    sys.exit(main())
