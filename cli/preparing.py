"""Makes or opens the data directory of a cluster, and checks what its nodes need before any of them starts."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from oncekeeper.cli.changed_code import keep_loaded
from oncekeeper.cli.output import BadUsage, CliError, note
from oncekeeper.encryption.key_source import Source
from oncekeeper.errors import LogUnusable
from oncekeeper.node.cluster.bundles import deployed_code, fits_platform, read_public_keys
from oncekeeper.node.cluster.config import check_app, check_history, load_config, refuse_shown_password
from oncekeeper.node.cluster.directory import (
    ClusterDirectory,
    change_shared,
    create,
    exists,
    open_cluster,
    refuse_nodeless,
)
from oncekeeper.node.cluster.first_use import open_log
from oncekeeper.node.cluster.locks import hold_lock
from oncekeeper.node.cluster.spawning import child_environment
from oncekeeper.node.history.model import HistoryAway
from oncekeeper.text.words import counted

OUTPUT_LINES = 12
"""How much of a program's output is shown if it fails."""

CHECK_APP = """
import sys
from pathlib import Path
from oncekeeper import ApplicationError, load_app
from oncekeeper.declarations.includes import forgotten, import_trace
try:
    load_app(sys.argv[1], Path(sys.argv[2]))
    for module in forgotten(sys.argv[1], Path(sys.argv[2])):
        print("forgotten:", module)
    for module in list(sys.modules.values()):
        file = str(module.__dict__.get("__file__")) if type(module) is type(sys) else ""
        if file.startswith(sys.argv[2]) and "site-packages" not in file:
            print("loaded:", file)
except ApplicationError as error:
    print(error, import_trace(error), sep="\\n", file=sys.stderr)
    sys.exit(1)
"""


def as_named(app_dir: Path | None) -> Path:
    """Returns the absolute path of the application's directory, by default the current one. Links in it are kept,
    so that nodes follow a link such as ``current`` when it is moved to a new release."""
    entered = Path(os.environ.get("PWD", ""))  # the shell's name for the current directory has its links
    start = entered if entered.is_absolute() and entered.resolve() == Path.cwd() else Path.cwd()
    path = start / (app_dir or "")
    shortened = Path(os.path.normpath(path))
    return shortened if shortened.resolve() == path.resolve() else path.resolve()  # ".." may follow a link


def app_named(typed: str, app_dir: Path | None) -> tuple[str, Path | None]:
    """Returns MODULE:APP and the module's directory. ``typed`` may also name a file instead of the module, and may
    leave out the usual name "app"."""
    module, _, name = typed.partition(":")
    if module.endswith(".py"):
        start = app_dir or Path()
        if not (file := start / module).is_file():
            raise BadUsage(f"app={typed}: there is no file {file.absolute()}")
        folder = file.absolute().parent
        parts = [] if file.stem == "__init__" else [file.stem]
        while (folder / "__init__.py").exists():
            folder, parts = folder.parent, [folder.name, *parts]
        module = ".".join(parts)
        app_dir = app_dir if folder == start.absolute() else folder
    elif ":" in typed or not all(part.isidentifier() for part in module.split(".")):
        return typed, app_dir
    return f"{module}:{name or 'app'}", app_dir


def refuse_app_of_coordinator(app: str | None, coordinate_only: bool) -> None:
    if app and coordinate_only:
        raise BadUsage(f"--coordinate-only contradicts the application {app}: such nodes run none")


def check_application(app: str, app_dir: Path) -> list[str]:
    """Imports the application in a process of its own. Returns the files below ``app_dir`` that this has loaded.
    Raises CliError if it fails, before anything is started."""
    if not app:
        return []
    check_app(app)
    command = [sys.executable, "-P", "-c", CHECK_APP, app, str(app_dir)]
    tried = subprocess.run(command, capture_output=True, text=True, env=child_environment(), check=False)
    if tried.returncode:
        lines = tried.stderr.strip().splitlines()[-OUTPUT_LINES:]
        raise CliError(
            f"app={app} cannot be loaded from {app_dir}; nothing was started:\n  " + "\n  ".join(lines)
        )
    # The application may print, too.
    said = (line.partition("forgotten: ") for line in tried.stdout.splitlines())
    if modules := [module for before, mark, module in said if mark and not before]:
        note(
            f"nodes will not know the tasks in {', '.join(modules)}, because nothing imports them. Name them "
            f"in the application: App(…, include={json.dumps(modules)})"
        )
    return [
        line.removeprefix("loaded: ") for line in tried.stdout.splitlines() if line.startswith("loaded: ")
    ]


def have_deployed_code(cluster: ClusterDirectory) -> bool:
    """Whether this machine's nodes need no installed application. That is so if all of them have deployed code,
    which they checked when it was deployed."""
    runs = []
    for node in cluster.here:
        keys = read_public_keys(load_config(cluster.config_path(node)).deploy_keys)
        runs.append(deployed_code(cluster.node_dir(node), keys, cluster.cluster_id))
    # A node refuses wheels for another Python, and says what to do. The command below needs nodes that run.
    if codes := [each.code for each in runs if each is not None and fits_platform(each)]:
        note(
            f"the nodes run {max(codes)}, which was deployed, and not the application that is installed here. To "
            "change to that one: oncekeeper deploy --installed"
        )
    return all(runs)


def prepare(
    directory: Path,
    *,
    nodes: int | None = None,
    hosts: Sequence[str] = (),
    app: str | None,
    app_dir: Path | None,
    coordinate_only: bool = False,
    log: Mapping[str, object],
    history: str | None = None,
    keys: str | None = None,
    tls: bool = True,
) -> ClusterDirectory:
    """Makes the data directory, or opens the one that is there. Changes its application, its history database and
    its source of keys, if the arguments name new ones. ``hosts``: the machines of a new cluster, if it has
    several."""
    refuse_shown_password({"history": history})
    given = {"history": history, "encryption_keys": None if keys is None else check_keys(keys)}
    changes: dict[str, object] = {name: value for name, value in given.items() if value is not None}
    if coordinate_only:
        changes["coordinate_only"] = True
    if not exists(directory):
        if not app and not coordinate_only:
            raise BadUsage(f"app is missing: {directory} is new, so say --app MODULE:APP")
        from_dir = as_named(app_dir)
        loaded = check_application(app or "", from_dir)
        is_new = not directory.exists()
        cluster = create(
            directory,
            nodes=nodes or (0 if hosts else 3),
            hosts=hosts,
            app=app or "",
            app_dir=from_dir,
            log_settings={**log, **changes},
            tls=tls,
            http_tls=tls,
        )
        try:
            open_log(cluster)
            if history:
                open_history(history, cluster)
        except LogUnusable, CliError:
            if is_new:
                shutil.rmtree(directory)
            raise
        keep_loaded(cluster.dir, loaded)
        return cluster
    cluster = open_cluster(directory)
    refuse_nodeless(cluster)
    for node in cluster.lost:
        note(
            f"{cluster.node_dir(node)} is gone, so {node} cannot start. Then: oncekeeper node replace {node}"
        )
    _refuse_other_log(cluster, log)
    if nodes is not None and nodes != len(cluster.peers):
        raise BadUsage(
            f"nodes={nodes}: {directory} has {counted(len(cluster.peers), 'node')}; to change that, start it "
            "and run: oncekeeper node add, or node remove NODE"
        )
    wanted = "" if coordinate_only else app or cluster.app
    if app and not cluster.app:
        changes["coordinate_only"] = False
    from_dir = as_named(app_dir) if app or app_dir else cluster.app_dir
    for node in cluster.here:
        load_config(cluster.config_path(node))  # raise errors of the configuration before any node is started
    if not have_deployed_code(cluster) or app or app_dir:
        keep_loaded(cluster.dir, check_application(wanted, from_dir))
    if history:
        check_history(history)
        open_history(history, cluster)
    if (wanted, from_dir) != (cluster.app, cluster.app_dir):
        changes |= {"app": wanted, "app_dir": str(from_dir)}
    if changes:
        # Take the lock, because a supervisor that was started meanwhile has started its nodes with the old
        # settings.
        with hold_lock(cluster.supervisor_lock, f"a supervisor of {cluster.dir}"):
            cluster = change_shared(cluster.dir, changes)
    if keys is not None:
        open_log(cluster)
    return cluster


def check_keys(text: str) -> str:
    """Returns the same source of keys, with an absolute path. Raises CliError if it has no key."""
    if not text:
        raise BadUsage(
            "keys: what is encrypted needs them. To encrypt nothing new: oncekeeper keys use plain"
        )
    source = Source.parse(text, Path.cwd())
    source.read()
    return str(source)


def open_history(url: str, cluster: ClusterDirectory) -> None:
    """Makes the tables for the history in PostgreSQL, or checks those that are there."""
    from oncekeeper.node.history import postgres  # it needs psycopg

    try:
        postgres.open_history(url, cluster.cluster_id).close()
    except HistoryAway as error:
        raise CliError(str(error)) from error


def _refuse_other_log(cluster: ClusterDirectory, log: Mapping[str, object]) -> None:
    config = load_config(cluster.config_path(cluster.here[0]))
    for name, value in log.items():
        standing = getattr(config, name)
        if value != standing:
            raise BadUsage(
                # Do not show the given value, which may contain a password.
                f"{name} cannot be changed: {cluster.dir} was made with {name}={standing}, and its tasks are in "
                "that log"
            )
