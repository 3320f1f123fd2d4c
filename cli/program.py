"""Lists all commands, runs one, and turns errors into messages and exit codes.

Only the module of the wanted command is imported. ``oncekeeper --help`` reads the table below.
"""

from __future__ import annotations

import errno
import os
import sys
from importlib import import_module
from itertools import pairwise
from typing import Annotated, Any

import typer
from typer import Option
from typer.core import TyperGroup

from oncekeeper.cli.cleanup import running_command
from oncekeeper.cli.output import (
    BAD_USAGE,
    DONE,
    FAILED,
    INTERRUPTED,
    CliError,
    escape_unencodable,
    note,
    print_json,
)
from oncekeeper.cli.without_disks import NeedsNodes, refusal_of
from oncekeeper.host.libraries import require_for_nodes
from oncekeeper.host.systems import IS_LINUX, IS_POSIX, NEEDS_LINUX

GROUPS = {
    # name: (module of this folder : its typer.Typer or function, summary). A function's docstring is its help.
    "Run your application": {
        "dev": (
            "dev:dev",
            "Run your app while you write it: reloads, shows results, and stops at breakpoints.",
        ),
        "run": ("run:run", "Run tasks with nothing but PostgreSQL, in any number of containers."),
        "cluster": ("clusters:cluster_app", "Start and stop the nodes of this machine."),
        "worker": ("worker:worker", "Run tasks for a cluster, on a machine that may come and go."),
        "console": ("console:console", "Print a link that signs you in to the web console."),
        "deploy": ("deploy:deploy", "Deploy new code to all nodes, without a restart."),
        "tables": ("tables:tables", "Create the tables of the outbox and of checks.sql, or trim old marks."),
    },
    "Work with tasks": {
        "submit": ("submit:submit", "Submit tasks, and return once they are stored durably."),
        "why": ("tasks:why", "Explain what happened to a task, or what it waits for."),
        "task": ("tasks:task_app", "Show, list, cancel, retry and reschedule tasks."),
        "workflow": (
            "workflows:workflow_app",
            "Show and steer the runs of workflows, and try new code on them.",
        ),
        "in-doubt": (
            "in_doubt:in_doubt_app",
            "List and resolve tasks that may or may not have taken effect.",
        ),
        "queue": ("queues:queue_app", "List, pause and resume queues, and set their limits."),
        "schedule": ("schedules:schedule_app", "Run tasks at set times."),
        "wait": ("status:wait", "Wait until the cluster is idle. It does not wait for a person's decision."),
    },
    "See what is going on": {
        "status": ("status:status", "Count the tasks in each state."),
        "attention": ("status:attention", "Show what needs a person, and which command helps."),
        "errors": ("status:errors", "Show why tasks failed, grouped by cause."),
        "logs": ("logs:logs", "Show the logs of this machine's nodes and their handlers."),
        "handlers": ("queues:list_handlers", "List the handlers, and whether their tasks are short or long."),
        "workers": ("status:workers", "List the remote workers, with their code and load."),
        "nodes": ("status:nodes", "List the nodes, with their roles, addresses and problems."),
    },
    "Operate a cluster": {
        "node": ("machines:node_app", "Join a cluster with this machine, or run one node in the foreground."),
        "database": (
            "database:database_app",
            "Create the tables of `oncekeeper run`, or move to Raft nodes.",
        ),
        "config": ("clusters:config_app", "A node's configuration."),
        "backup": ("backups:backup_app", "Backups of a running cluster."),
        "metrics": ("access:metrics", "Print the part of prometheus.yml that scrapes this cluster."),
    },
    "Security": {
        "access": ("access:access_app", "Manage the access keys of people and services."),
        "token": ("access:token", "Print a token that has only the rights of one role."),
        "certs": ("certs:certs_app", "The cluster's certificates."),
        "keys": ("keys:keys_app", "The keys that encrypt tasks."),
    },
}
OLD_NAMES = {"suspect": "in-doubt"}
"""Names that still work, but that --help does not list."""
COMMANDS = {name: command for group in GROUPS.values() for name, command in group.items()}
COMMANDS |= {old: COMMANDS[name] for old, name in OLD_NAMES.items()}
START_NODES = frozenset(
    {
        "bench",
        "chaos",
        "demo",
        "kafka",
        "node join",
        "cluster up",
        "cluster start",
        "database move",
        "run",
        "worker",
    }
)
"""Commands that need Linux."""
NEED_ALL_LIBRARIES = START_NODES | {"cluster restart", "cluster upgrade", "dev"}
"""Commands that refuse old libraries before they stop or start anything. The others must still work then."""
NEED_POSIX = frozenset({"backup", "certs", "cluster", "config", "console", "dev", "logs", "node"})
"""Commands that work with the files of nodes, which Windows cannot have."""
PLUGINS = "oncekeeper.commands"
"""The entry point group for commands of other packages. An entry point is a typer.Typer (a group) or a
function (a command). ``oncekeeper --help`` imports all these modules, so they should import most other
modules inside their functions."""

# The base class of all errors about a wrong command line. Its module has another name in each version of typer.
USAGE_ERROR: type[Any] = typer.BadParameter.__mro__[1]


class Program(TyperGroup):
    """Lists the commands by GROUPS. Those of plugins come last."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        others = [name for name, each in self.commands.items() if name not in COMMANDS and not each.hidden]
        width = max(map(len, self.commands))
        for title, names in [*GROUPS.items(), ("Try and test", others)]:
            if rows := [(name.ljust(width), self.commands[name].get_short_help_str()) for name in names]:
                with formatter.section(title):
                    formatter.write_dl(rows)


def build(asked: str | None = None) -> typer.Typer:
    """Returns the program with the command that was asked for; all others have only a name and a summary.

    ``asked``: "" for no command, None for all of them.
    """
    program = typer.Typer(
        name="oncekeeper",
        cls=Program,
        context_settings={"help_option_names": ["--help", "-h"]},
        pretty_exceptions_enable=False,
        # The list of all commands is plain text, because importing Rich would double the time that it takes.
        rich_markup_mode=None if asked == "" else "rich",
    )
    program.callback()(_options)
    for name, (place, text) in COMMANDS.items():
        if asked in (None, name):
            module, _, attribute = place.partition(":")
            command = getattr(import_module(f"{__package__}.{module}"), attribute)
            about = None if isinstance(command, typer.Typer) else command.__doc__
            _add(program, name, command, help=about or text, short_help=text, hidden=name in OLD_NAMES)
        else:
            _add(program, name, _not_asked_for, short_help=text)
    if asked not in COMMANDS:
        from importlib.metadata import entry_points

        for each in sorted(entry_points(group=PLUGINS), key=lambda one: one.name):
            command = each.load()
            if asked == "":
                _add(program, each.name, _not_asked_for, short_help=_help_text(command))
            else:
                _add(program, each.name, command)
    return program


def _show_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

        print(version("oncekeeper"))
        raise typer.Exit


def _options(
    version: Annotated[
        bool, Option("--version", callback=_show_version, is_eager=True, help="Show the installed version.")
    ] = False,
) -> None:
    """Tasks that take effect exactly once."""


def _add(program: typer.Typer, name: str, command: Any, **texts: Any) -> None:
    if isinstance(command, typer.Typer):
        program.add_typer(command, name=name, **texts)
    else:
        program.command(name, **texts)(command)


def _not_asked_for() -> None:
    """A placeholder for a command that is only listed, so that its module need not be imported."""


def _help_text(command: Any) -> str:
    text = command.info.help if isinstance(command, typer.Typer) else command.__doc__
    return text if isinstance(text, str) else ""


def _asked(arguments: list[str]) -> str | None:
    """Returns the name of the command that was typed, or "" if there is none.
    Returns None if a shell asks for completions."""
    if "_ONCEKEEPER_COMPLETE" in os.environ:
        return None
    return next((each for each in arguments if not each.startswith("-")), "")


def _refuse_other_bytes(arguments: list[str]) -> None:
    """Raises CliError for an argument that is not UTF-8, because arguments are sent as JSON. The path of an
    existing file may have any bytes."""
    for before, each in pairwise(["", *arguments]):
        is_text = not any("\udc80" <= character <= "\udcff" for character in each)
        if not is_text and not os.path.lexists(each.rpartition("=")[2]):
            shown = ascii(os.fsencode(each)[:80])[1:]
            raise CliError(
                f"{before} {shown} is not UTF-8: check the terminal's encoding".lstrip(), BAD_USAGE
            )


def _refuse_other_systems(arguments: list[str]) -> None:
    words = [each for each in arguments if not each.startswith("-")]
    names = {" ".join(words[:1]), " ".join(words[:2])}
    if (names & START_NODES and not IS_LINUX) or (names & NEED_POSIX and not IS_POSIX):
        raise CliError(NEEDS_LINUX)
    if names & NEED_ALL_LIBRARIES:
        require_for_nodes()


def run(arguments: list[str]) -> int:
    """Runs the command `oncekeeper` with these arguments in this process, and returns its exit code."""
    as_json = "--json" in arguments
    escape_unencodable()
    try:
        _refuse_other_bytes(arguments)
        _refuse_other_systems(arguments)
        with running_command():
            code = build(_asked(arguments))(arguments or ["--help"], standalone_mode=False)
        sys.stdout.flush()
    except NeedsNodes:
        return _fail(as_json, refusal_of(arguments), BAD_USAGE)
    except CliError as error:
        return _fail(as_json, str(error), error.code, error.details)
    except USAGE_ERROR as error:
        return _fail(as_json, _usage_text(error, as_json), BAD_USAGE)
    except KeyboardInterrupt, typer.Abort:
        return _fail(as_json, "interrupted", INTERRUPTED)
    except BrokenPipeError:
        # The program that reads our output (head, less) has ended. Without this,
        # Python would print an error at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return FAILED
    except Exception as error:
        meant = _meaning(error)
        if meant is None:
            raise  # a bug in the program: show the traceback
        return _fail(as_json, str(error), *meant)
    if code == INTERRUPTED:
        return _fail(as_json, "interrupted", INTERRUPTED)
    if not arguments:
        return BAD_USAGE  # no command was given, so the list of all commands was shown
    return code if isinstance(code, int) else DONE


_NOT_OURS = frozenset((errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.EIO))
"""Errors of the disk, or of missing rights. Their text names the file."""


def _meaning(error: Exception) -> tuple[int, dict[str, object]] | None:
    """Returns the exit code and the details for an error that the product raises on purpose,
    and None for others."""
    # Import these only here, because a command that succeeds does not need them.
    from oncekeeper.errors import OncekeeperError
    from oncekeeper.node.cluster.addresses import ConfigError
    from oncekeeper.node.cluster.files import ClusterError

    if isinstance(error, ConfigError):
        return BAD_USAGE, {"field": error.field}
    if isinstance(error, OSError) and error.filename and error.errno in _NOT_OURS:
        return FAILED, {}
    return (FAILED, {}) if isinstance(error, (ClusterError, OncekeeperError)) else None


def _usage_text(error: Any, as_json: bool) -> str:
    text = str(error.format_message())
    context = getattr(error, "ctx", None)
    return text if as_json or context is None else f"{text}\nTry: {context.command_path} --help"


def _fail(as_json: bool, message: str, code: int, details: dict[str, object] | None = None) -> int:
    if as_json:
        print_json({"error": message, **{key: value for key, value in (details or {}).items() if value}})
    else:
        note(f"error: {message}")
    return code
