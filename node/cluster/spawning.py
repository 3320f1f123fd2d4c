"""Starts the processes of a cluster in the background, each with its output in a file."""

from __future__ import annotations

import os
import signal
import site
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import oncekeeper
from oncekeeper.host.systems import signal_at_end_of
from oncekeeper.node.cluster.directory import ClusterDirectory


def spawn(
    command: Sequence[str],
    output: Path,
    *,
    stdin: int = subprocess.DEVNULL,
    env: Mapping[str, str] | None = None,
) -> subprocess.Popen[bytes]:
    """Starts a process that appends its output to a file. ``env`` is added to our own environment."""
    with output.open("ab") as out:
        return subprocess.Popen(
            command,
            stdin=stdin,
            stdout=out,
            stderr=out,
            start_new_session=True,  # Ctrl-C reaches only us, so that we can let a node finish its tasks
            env={**child_environment(), **(env or {})},
        )


def spawn_node(
    cluster: ClusterDirectory,
    node: str,
    *options: str,
    stdin: int = subprocess.DEVNULL,
    env: Mapping[str, str] | None = None,
) -> subprocess.Popen[bytes]:
    """Starts a node that ends when this process ends. ``options`` are added to its command line."""
    command = [*node_command(cluster, node, os.getpid()), *options]
    return spawn(command, cluster.node_dir(node) / "node.log", stdin=stdin, env=env)


def node_command(cluster: ClusterDirectory, node: str, die_with: int = 0) -> list[str]:
    # -P: do not import modules from the current directory. They could have the names of ours.
    command = [sys.executable, "-P", "-m", "oncekeeper.node", "--config", str(cluster.config_path(node))]
    return [*command, "--die-with", str(die_with)] if die_with else command


def child_environment() -> dict[str, str]:
    """Returns our environment, with PYTHONPATH changed if a new interpreter would not find this package by itself.

    That happens in a checkout that we found only through our import path. For an installed package we add
    nothing, because site-packages in PYTHONPATH would come before the standard library. We also add nothing for
    an editable install, because its folders ``node``, ``raft`` and ``tests`` would hide the user's modules in
    site-packages.
    """
    root = str(Path(oncekeeper.__file__).resolve().parents[1])
    installed = map(os.path.realpath, [*site.getsitepackages(), site.getusersitepackages()])
    if root in installed or root not in map(os.path.realpath, sys.path):
        return dict(os.environ)
    paths = [*os.environ.get("PYTHONPATH", "").split(os.pathsep), root]
    return dict(os.environ) | {"PYTHONPATH": os.pathsep.join(dict.fromkeys(filter(None, paths)))}


def die_with(parent: int, number: signal.Signals) -> None:
    """Lets this process get a signal when ``parent`` ends, so that even a killed demo leaves no processes
    behind."""
    signal_at_end_of(parent, number)
    if os.getppid() != parent:
        sys.exit(1)  # the parent had ended before the call
