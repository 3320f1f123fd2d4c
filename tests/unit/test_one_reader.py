"""Each kind of input has one reader. These tests find code and options that read such input in a way of their own.

If one fails, use the reader that it names. Add an exception only for text that a program has written."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

import pytest
from typer.main import get_command

from oncekeeper.cli import options
from oncekeeper.cli.program import build, run
from tests.support.imports import sources

ROOT = Path(__file__).parents[2]
# Variables that Python, shells or we ourselves set. Nobody types them.
# Others read these, so we must see them unchanged.
_OTHERS_VARIABLES = (
    "PWD|PATH|JAVA_HOME|PYTHON[A-Z]+|PGSERVICE|PGPASSWORD|ENVIRONMENT_VARIABLE|BOOT_ID_VARIABLE"
)
_TESTED_FOR = ("PYTEST_VERSION", "_ONCEKEEPER_COMPLETE")


class Kind(NamedTuple):
    bypass: str
    """Matches code that reads this kind of input."""
    example: str
    allowed: str
    """The files of the reader, and those whose text a program has written."""


KINDS = {
    "text/variables.py": Kind(
        rf"""environ(\.get\(|\.items\(|\[(?!.*\] = ))(?!['"]?({_OTHERS_VARIABLES})\b)|getenv\(|envvar="""
        rf"""| in os\.environ(?<!{_TESTED_FOR[0]}" in os\.environ)(?<!{_TESTED_FOR[1]}" in os\.environ)""",
        "os.environ.get('ONCEKEEPER_CLUSTER')",
        "oncekeeper/text/variables.py node/cluster/quick_imports.py",  # the second only hides SSL_CERT_FILE
    ),
    "text/lists.py": Kind(
        r'\.split\(","\)',
        'queues.split(",")',
        """node/cluster/cores.py node/views/search/search_history.py
        node/views/task/value_of_task.py oncekeeper/connection/discovery.py oncekeeper/declarations/per_value.py
        oncekeeper/declarations/value_fields.py oncekeeper/message/calls.py oncekeeper/message/value_keys.py
        oncekeeper/encryption/key_source.py oncekeeper/sql/engines.py oncekeeper/text/cron_lines.py""",
    ),
    "text/moments.py": Kind(
        r"\.(fromisoformat|strptime)\(",
        "datetime.fromisoformat(typed)",
        """oncekeeper/text/moments.py cli/logs.py cli/task_page.py oncekeeper/celery/consumers.py
        oncekeeper/celery/message.py oncekeeper/django/backend_results.py""",
    ),
    "schedules.py": Kind(r"CronSim\(", "CronSim(line, now)", "oncekeeper/schedules.py"),
    "text/text_files.py": Kind(
        r"""tomllib\.load|json\.load\(|configparser|sys\.stdin\.read(lines)?\(| in sys\.stdin\b"""
        r"""|\.read_text\((?!"ascii"|errors=)""",
        "Path(file).read_text()",
        "oncekeeper/text/text_files.py cli/console.py oncekeeper/log/postgresql/lives.py",
    ),
    "connection/cluster_names.py": Kind(
        r"(Path|os\.path\.\w+)\((cluster|dir)\)|cluster\.(startswith|split|strip)\(",
        "Path(cluster)",
        "",
    ),
}


def bypasses(source):
    """Yields the readers that the source passes by, each with the line."""
    for name, kind in KINDS.items():
        for found in re.finditer(kind.bypass, source):
            before = source[: found.start()]
            if not re.search(
                r"/proc|process / |int\(", before.rpartition("\n")[2]
            ):  # the kernel writes these files
                yield name, before.count("\n") + 1


@pytest.mark.parametrize("reader", KINDS)
def test_a_bypass_is_noticed(reader):
    assert list(bypasses(KINDS[reader].example)) == [(reader, 1)]


def test_no_file_passes_by_a_reader():
    files = {str(path.relative_to(ROOT)): path.read_text("utf-8") for path in sources(ROOT)}
    found = [
        f"{file}:{line}: use oncekeeper/{reader}"
        for file, source in files.items()
        # The tools that attack the product read what they have written, and the example is a user's program.
        if not file.startswith(("chaos/", "oncekeeper/examples/"))
        for reader, line in bypasses(source)
        if file not in KINDS[reader].allowed.split()
    ]
    assert not found, "\n".join(found)


@pytest.fixture(scope="module")
def parameters():
    """Each option and argument of each command, with the words of the command."""
    found = []
    left = [((), get_command(build(None)))]
    for words, command in left:
        found += [(words, each) for each in command.params]
        left += [((*words, name), each) for name, each in getattr(command, "commands", {}).items()]
    return found


def test_each_option_for_a_size_or_a_duration_takes_units(parameters):
    asked = {}
    for words, each in parameters:
        if re.search("bytes|memory|size", each.name):
            asked[*words, each.name] = each, "2GiB", options.size("2GiB")
        elif not getattr(each, "is_flag", False) and (
            each.type_descriptor.item_type is float
            or re.search("timeout|seconds|wait|drain|_m?s$", each.name)
        ):
            asked[*words, each.name] = each, "1m30s", 90

    def read(parameter, text):
        try:
            return parameter.type_descriptor.parameter_info.parser(text)
        except Exception as error:  # noqa: BLE001 - the comparison shows it
            return error

    assert {("worker", "memory_bytes"), ("cluster", "up", "timeout")} <= asked.keys()
    assert {name: read(each, text) for name, (each, text, _) in asked.items()} == {
        name: value for name, (_, _, value) in asked.items()
    }


@pytest.mark.parametrize("text", ["nan", "-inf", "-1e400", "1e", "0x10"])
def test_an_option_for_a_duration_refuses_what_is_no_time(text, capsys):
    assert run(["tables", "shop:app", f"--trim={text}"]) == 2
    assert "must be a duration" in capsys.readouterr().err


def test_an_option_for_a_duration_gives_a_number_that_timers_can_count():
    texts = ("1e3", "inf", "1e400", "1e306", "999999999999999w")
    assert [options.seconds(each) for each in texts] == [1000, *[options.SECONDS_MAX] * 4]


def test_each_list_of_ids_is_read_by_the_same_rules(parameters, capsys, monkeypatch, tmp_path):
    """Only the shared reader knows that 1,115 may be one id or two."""
    monkeypatch.setenv("ONCEKEEPER_CLUSTER", str(tmp_path))  # no cluster, so nothing can be sent
    needed = {
        "reschedule": ["--delay", "1h"],
        "close": ["--reason", "old"],
        **{name: ["--executed", "--reason", "seen"] for name in ("resolve", "rule")},
    }
    commands = [
        words
        for words, each in parameters
        if each.name.endswith("ids") and not getattr(each, "is_flag", False)
    ] + [("submit", "t.pay", "--after")]
    assert ("task", "cancel") in commands
    for words in commands:
        assert run([*words, "1,115", *needed.get(words[-1], ())]) == 2, words
        assert "write 1115 or 1 115" in capsys.readouterr().err, words
