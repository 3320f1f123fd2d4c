"""Options that several commands take."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

from typer import BadParameter, Option

from oncekeeper.cli.output import BadUsage
from oncekeeper.text.lists import numbers_in
from oncekeeper.text.text_files import text_of
from oncekeeper.text.units import duration_ms, size_bytes

SECONDS_MAX = 1e9
"""Over 30 years. It stands for all longer times, which clocks and timers could not count."""


def seconds(given: str | float) -> float:
    """The parser of options that take a duration: 90, 90s or 1m30s. Returns a number that all of them can use."""
    try:
        return min(duration_ms(given) / 1000, SECONDS_MAX)
    except ValueError as error:
        try:
            # Scripts also write 1e3, or inf for "never". The shared reader refuses nan.
            return duration_ms(min(float(given), SECONDS_MAX)) / 1000
        except ValueError:
            raise BadParameter(str(error)) from None


def size(given: str | int) -> int:
    """The parser of options that take a size: 2GB, 512MiB, or a number of bytes."""
    try:
        return size_bytes(given)
    except ValueError as error:
        raise BadParameter(str(error)) from None


def task_ids_in(words: list[str]) -> list[str]:
    """Returns the ids in the arguments of a command, each once. The word ``-`` stands for those in standard input.
    Raises BadUsage, also if there are words but no ids."""
    from oncekeeper.dedup.ids import id_text, parse_id  # not at the top: --help would start later

    try:
        texts = [text_of(sys.stdin.buffer.read()) if word == "-" else word for word in words]
        found = [id_text(parse_id(each)) for text in texts for each in numbers_in(text)]
    except ValueError as error:
        raise BadUsage(str(error)) from None
    if not found and set(words) - {"-"}:
        raise BadUsage("the list of ids is empty")
    return list(dict.fromkeys(found))


def either_flag[T](flag: str, value: T | None, old_flag: str, old_value: T | None) -> T | None:
    """Returns the value of an option that has two names. Raises BadUsage if both were given."""
    if value is not None and old_value is not None:
        raise BadUsage(f"{old_flag} is the older name of {flag}: give only {flag}")
    return old_value if value is None else value


TimeLimitOption = Annotated[
    str | None, Option(metavar="DURATION", help="Instead of the handler's own time limit, as in 30s.")
]
TtrOption = Annotated[str | None, Option(hidden=True)]
NewHandlerOption = Annotated[
    bool,
    Option(
        "--new",
        help="No remote worker or container has the handler yet: let its tasks wait. Name their --queue.",
    ),
]
ConsoleOption = Annotated[bool | None, Option(help="Start the web console; by default only at a terminal.")]
JsonOption = Annotated[bool, Option("--json", help="Exactly one JSON document on standard output.")]
ClusterOption = Annotated[
    str | None,
    Option(
        "--cluster",
        "-c",
        help="A data directory of this machine, node addresses (http://HOST:PORT,…), or postgres://…. "
        "By default ONCEKEEPER_CLUSTER or ./oncekeeper-data.",
    ),
]
DirOption = Annotated[
    str | None,
    Option(
        "--dir", "--cluster", help="The data directory. By default ONCEKEEPER_CLUSTER or ./oncekeeper-data."
    ),
]
AppOption = Annotated[str | None, Option("--app", help="MODULE:APP whose handlers run.")]
CoordinateOnlyOption = Annotated[
    bool, Option("--coordinate-only", help="Run no application: `oncekeeper worker` runs all tasks.")
]
AppDirOption = Annotated[
    Path | None, Option("--app-dir", help="Where MODULE is; by default the current directory.")
]
LogOption = Annotated[
    str | None,
    Option(
        "--log",
        help="The task log: embedded, postgresql://USER@HOST/DATABASE, or kafka://HOST:PORT,…/PREFIX.",
    ),
]
PartitionsOption = Annotated[
    int | None,
    Option("--partitions", help="Partitions of a new task log, or of each Kafka topic; by default 12."),
]
KafkaPropertiesOption = Annotated[
    Path | None,
    Option("--kafka-properties", help="For a new directory: a file of librdkafka settings (TLS, SASL)."),
]
KeysOption = Annotated[
    str | None,
    Option("--keys", help="Encrypts tasks with these keys: file:PATH, env:VARIABLE or command:COMMAND."),
]
HistoryOption = Annotated[
    str | None,
    Option("--history", help="Also keep the history in PostgreSQL: postgresql://USER@HOST/DATABASE."),
]
