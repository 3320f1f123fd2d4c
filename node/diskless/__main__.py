"""Runs a container: ``python -m oncekeeper.node.diskless [--health HOST:PORT] [--json] [SETTING=VALUE ...]``.

``oncekeeper run`` replaces its own process by this one, so that the modules of the command line take no memory. The
URL comes by ONCEKEEPER_CLUSTER, because every user of a machine can read the arguments of a process.
"""

from __future__ import annotations

import argparse
import gc
import signal
import sys

from oncekeeper.node.agent.first_process import leave_process_1

STOPS = {signal.SIGTERM, signal.SIGINT}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m oncekeeper.node.diskless")
    parser.add_argument("settings", nargs="*", metavar="SETTING=VALUE")
    parser.add_argument("--health", metavar="HOST:PORT")
    parser.add_argument("--json", action="store_true")
    asked = parser.parse_args()
    leave_process_1()  # before the imports, so that the process that stays behind is small
    for number in STOPS:
        signal.signal(number, lambda *_: sys.exit(0))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOPS)  # `oncekeeper run` has blocked them
    return run(asked.settings, asked.health, asked.json)


def run(settings: list[str], health: str | None, logs_json: bool) -> int:
    from oncekeeper.node.cluster.quick_imports import quick_imports
    from oncekeeper.raft.consensus.lean_import import import_pysyncobj

    with quick_imports():
        import_pysyncobj()
        import asyncio
        import socket

        import uvloop

        from oncekeeper.connection.cluster_names import cluster_in_environment
        from oncekeeper.errors import OncekeeperError
        from oncekeeper.node.agent.journal_folder import journal_folder
        from oncekeeper.node.agent.left_folders import keep_clearing_left_folders
        from oncekeeper.node.agent.log_writer import LogWriter
        from oncekeeper.node.cluster.config import Address, ConfigError, parse_flags
        from oncekeeper.node.diskless.container_runner import ContainerRunner
        from oncekeeper.node.diskless.health_port import health_port
        from oncekeeper.node.telemetry.logs import print_fatal, set_up_logging

        gc.collect()  # or a megabyte of garbage would be frozen with the modules

    async def serve(container: ContainerRunner) -> int:
        for number in STOPS:
            asyncio.get_running_loop().add_signal_handler(number, container.stop)
        if not health:
            return await container.run()
        address = Address.parse(health, "health")
        async with health_port(address, container.health, container.metrics.text):
            return await container.run()

    name = socket.gethostname()  # until the container has its own name
    try:
        with journal_folder() as folder:
            container = ContainerRunner(cluster_in_environment(), parse_flags(settings), folder)
            name = container.config.node_id
            set_up_logging(name, as_json=logs_json, handler=LogWriter(sys.stderr.fileno()))
            keep_clearing_left_folders()
            return uvloop.run(serve(container))
    except (ConfigError, OncekeeperError) as error:
        print_fatal(str(error), name, as_json=logs_json)
        return 2 if isinstance(error, ConfigError) else 1


if __name__ == "__main__":
    sys.exit(main())
