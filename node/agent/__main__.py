"""Runs a remote worker on real parts: ``python -m oncekeeper.node.agent OPTIONS``.

``oncekeeper worker`` replaces its own process by this one, so that the modules of the command line take no memory.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
import uvloop

from oncekeeper.connection.discovery import find_cluster
from oncekeeper.connection.proxies import unused_proxy
from oncekeeper.errors import OncekeeperError
from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.node.agent.agent import Agent, AgentSettings, NotWelcome
from oncekeeper.node.agent.dialer import connects_to
from oncekeeper.node.agent.failed_callbacks import end_at_once
from oncekeeper.node.agent.first_process import leave_process_1
from oncekeeper.node.agent.journal_folder import journal_folder
from oncekeeper.node.agent.left_folders import keep_clearing_left_folders
from oncekeeper.node.agent.log_writer import LogWriter
from oncekeeper.node.agent.options import WorkerOptions
from oncekeeper.node.pools.events import PoolEvent, PoolSettings, WorkerStartError
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.telemetry.logs import print_fatal, set_up_logging
from oncekeeper.worker.messages import Report
from oncekeeper.worker.remote_messages import SECRET_BYTES


async def run(options: WorkerOptions, folder: Path) -> None:
    cluster = find_cluster()
    host = socket.gethostname()
    pool_settings = PoolSettings(
        cpu_workers=options.cpu_workers,
        isolated_workers=options.isolated_workers,
        io_threads=options.threads,
        async_tasks_max=options.async_tasks,
        memory_bytes_max=options.memory_bytes,
        program=options.program,
        node=host,
        is_remote=True,
    )

    def make_pools(
        on_reports: Callable[[list[Report]], None], on_event: Callable[[PoolEvent], None]
    ) -> WorkerPools:
        return WorkerPools(
            options.app, options.app_dir, pool_settings, folder / "work", 1, on_reports, on_event
        )

    settings = AgentSettings(
        host=host,
        release=options.release,
        secret=secrets.token_bytes(SECRET_BYTES),
        queues=options.queues,
        drain_s=options.drain_s,
        replaces_app=options.replaces_app,
    )
    connects = connects_to(cluster)
    agent = Agent(settings, connects, make_pools, lambda: time.clock_gettime_ns(BOOT_CLOCK) // 1_000_000)
    set_up_logging(host, as_json=options.logs_json, handler=LogWriter(sys.stderr.fileno()))
    keep_clearing_left_folders()
    if unused := unused_proxy(cluster.addresses[0], cluster.urls[0].startswith("https")):
        logging.getLogger("oncekeeper.worker").warning("%s", unused)
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(end_at_once)
    loop.add_signal_handler(signal.SIGTERM, agent.stop)  # some platforms send it more than once
    loop.add_signal_handler(signal.SIGINT, agent.interrupt)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
        loop.add_signal_handler(signal.SIGHUP, agent.stop)
    try:
        await agent.run()
    finally:
        logging.shutdown()  # so that an error or a traceback comes last


def main(text: str) -> int:
    leave_process_1()
    options = msgspec.json.decode(text, type=WorkerOptions)
    try:
        with journal_folder() as folder:
            uvloop.run(run(options, folder))
    except (OncekeeperError, NotWelcome, WorkerStartError) as error:
        fatal = str(error)
    except OSError as error:
        fatal = f"a worker needs a temporary folder for its work journals (TMPDIR): {error}"
    else:
        return 0
    print_fatal(fatal, socket.gethostname(), as_json=options.logs_json)
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
