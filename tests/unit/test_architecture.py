"""Imports run down the page that docs/internals/architecture.md draws, and pure files are pure."""

import ast
import re
from collections import Counter
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.imports import LINES, PURE, old_names, outline_of, sources, tree_of, unit_of, violations
from tests.support.surface import MODULES

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def syntax() -> dict[Path, list[ast.AST]]:
    """All nodes of the syntax tree of each source file. Parsing takes seconds, so the tests share them."""
    return {path: list(ast.walk(tree_of(path))) for path in sources(ROOT)}


def test_imports_run_downwards_pure_files_are_pure_and_nothing_is_unpickled():
    assert violations(ROOT) == []


def test_nobody_imports_a_folder_by_its_old_name():
    others = [path for folder in ("tests", "examples") for path in (ROOT / folder).rglob("*.py")]
    assert old_names([*sources(ROOT), *others], ROOT) == []


def test_every_source_file_has_its_line_and_every_entry_names_a_file():
    files = [str(path.relative_to(ROOT)) for path in sources(ROOT)]
    assert {file for file in files if not unit_of(file)} == {
        f"{folder}/__init__.py" for folder in ("chaos", "node", "raft")
    }
    assert {unit for line in LINES for unit in line} <= {unit_of(file) for file in files}
    assert [pattern for pattern in PURE if not list(ROOT.glob(pattern))] == []


def test_every_folder_says_in_a_line_what_it_is_for():
    folders = {path.parent for path in sources(ROOT)}
    assert [str(each) for each in folders if not (each / "__init__.py").read_text().startswith('"""')] == []


def packs_unrelated_assignments(statement: ast.AST) -> bool:
    """Whether it is like ``a, b = x, y``. It is not if ``y`` needs the old value of ``a``, as in a swap."""
    match statement:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            if any(isinstance(each, ast.Starred) for each in (*targets, *values)):
                return False
            return not any(
                ast.unparse(part) == ast.unparse(target)
                for at, target in enumerate(targets)
                for later in values[at + 1 :]
                for part in ast.walk(later)
            )
    return False


@pytest.mark.parametrize(
    ("text", "is_packed"),
    [
        ("a, b = 1, 2", True),
        ("old, self.rows = self.rows, []", True),
        ("a, b = b, a", False),
        ("self.at, size = end, end - self.at", False),
        ("a, b = pair", False),
        ("first, *rest = 0, *others", False),
    ],
)
def test_packed_assignments_are_told_from_swaps(text: str, is_packed: bool):
    assert packs_unrelated_assignments(ast.parse(text).body[0]) is is_packed


def test_each_assignment_has_a_statement_of_its_own(syntax):
    found = [
        f"{path.relative_to(ROOT)}:{each.lineno}"
        for path, nodes in syntax.items()
        for each in nodes
        if packs_unrelated_assignments(each)
    ]
    assert found == []


RECORDED_EVENTS = "chaos/recording/events.py"
"""Its classes may share names with others, because their names are part of the format of history.jsonl."""


def classes_of(path: Path) -> list[tuple[str, int]]:
    """Returns the public classes that the file defines at its top level, each with the number of its lines."""
    return [(name, lines) for name, lines in outline_of(path, ROOT).classes if not name.startswith("_")]


def test_outside_of_its_log_kafka_is_known_only_by_the_names_that_users_type(syntax):
    """These are the scheme of its URL, its settings, and the command that starts a broker."""

    def names(path: Path) -> set[str]:
        nodes = syntax[path]
        words = [each.value for each in nodes if isinstance(each, ast.Constant)]
        words += [getattr(each, field, "") for each in nodes for field in ("id", "attr", "name", "arg")]
        return {word.lower() for word in words if isinstance(word, str) and word.isidentifier()}

    settings = {"kafka_acks", "kafka_properties", "kafka_protocol", "kafka_replication"}
    ours = [path for path in sources(ROOT) if not {"kafka", "chaos", "cli"} & {*path.relative_to(ROOT).parts}]
    found = {path.name for path in ours if any("kafka" in name for name in names(path) - settings)}
    assert found == {"plugins.py"}


KINDS_OF_LOGS = re.compile(
    r"\w*(Kafka|Postgres|Embedded|Memory|Table|TableRun|Group|Remote|Near)(Log|Delays)|LogThread"
    r"|\w+Wake|(Group|Ledger)Assignment|(Current|Remote|Followed)Index"
)
A_LOG = re.compile(r"(.*[._])?(log|plugin|wake|delays|delay_index|assignment)|plugin_of\(.*\)")


def asks_which_log(node: ast.AST) -> bool:
    """Whether it looks at a log's group, class or optional methods, or compares a URL with Kafka's scheme."""
    match node:
        case ast.Attribute(value=owner, attr="group"):
            return bool(A_LOG.fullmatch(ast.unparse(owner)))
        case ast.Call(func=ast.Name(id="isinstance" | "getattr" | "hasattr"), args=[asked, kind, *_]):
            return bool(A_LOG.fullmatch(ast.unparse(asked)) or KINDS_OF_LOGS.search(ast.unparse(kind)))
        case ast.Compare() | ast.Call(func=ast.Attribute(attr="startswith")):
            return bool(re.search(r"'kafka(:/*)?'", ast.unparse(node)))
    return False


@pytest.mark.parametrize(
    ("text", "asks"),
    [
        ("self._log.group is None", True),
        ("isinstance(part, RemoteLog)", True),
        ("isinstance(parts.wake, Pausable)", True),
        ("getattr(plugin_of(url), 'news', None)", True),
        ("hasattr(log, 'sift')", True),
        ("config.log.startswith('kafka://')", True),
        ("scheme == 'kafka'", True),
        ("request.group", False),
        ("isinstance(error, LogUnusable)", False),
        ("log.costs.has_index", False),
    ],
)
def test_a_question_for_the_kind_of_log_is_recognized(text: str, asks: bool):
    assert any(map(asks_which_log, ast.walk(ast.parse(text)))) is asks


def test_only_the_places_that_choose_a_part_ask_which_log_they_have(syntax):
    """Add none: give the difference a method of TaskLog or LogPart, or a field of Costs."""
    paths = {path: path.relative_to(ROOT).as_posix() for path in sources(ROOT)}
    found = [
        f"{name}: {ast.unparse(each)}"
        for path, name in paths.items()
        if not name.startswith(("oncekeeper/log/", "chaos/", "raft/"))  # Raft has a log of its own
        for each in syntax[path]
        if asks_which_log(each)
    ]
    assert sorted(found) == [
        "node/diskless/database_note.py: isinstance(log, PostgresLog)",  # containers have no other log
        "node/effects/delay_indexes.py: isinstance(log.delays, TableDelays)",
        "node/effects/log_access.py: plugin.group",
        "node/session/assignment.py: log.group",
        "node/system.py: getattr(plugin, 'news', None)",
        "node/system.py: log.group",
        "oncekeeper/submits/owned_records.py: getattr(log, 'kept_notes', None)",  # only through a node
    ]


def test_a_class_name_exists_once():
    files = [path for path in sources(ROOT) if path != ROOT / RECORDED_EVENTS]
    names = Counter(name for path in files for name, _ in classes_of(path))
    del names["Migration"]  # Django demands this name in each migration
    assert [name for name, count in names.items() if count > 1] == []


def test_a_class_that_fills_half_of_a_file_has_the_words_of_its_name():
    def is_misnamed(path: Path, name: str, lines: int) -> bool:
        is_main = 2 * lines > path.read_text("utf-8").count("\n")
        return is_main and any(word.rstrip("s") not in name.lower() for word in path.stem.split("_"))

    # Django dictates the names of commands. oncekeeper/log/port.py is named for the role of its protocol.
    ours = [path for path in sources(ROOT) if path.parent.name != "commands" and path.name != "port.py"]
    found = [(path, *each) for path in ours for each in classes_of(path)]
    assert [f"{path.name}: {name}" for path, name, lines in found if is_misnamed(path, name, lines)] == []


@pytest.mark.parametrize(
    ("file", "text", "said"),
    [
        (
            "raft/storage/journal.py",
            "import oncekeeper.message.envelope",
            "stands on the same line or above it",
        ),
        (
            "oncekeeper/client.py",
            "from oncekeeper.raft import replica",
            "stands on the same line or above it",
        ),
        (
            "dedup/bloom.py",
            "def f():\n    import oncekeeper.node.node",
            "stands on the same line or above it",
        ),
        (
            "oncekeeper/app.py",
            "import importlib\nimportlib.import_module('oncekeeper.node.node')",
            "stands on the same line or above it",
        ),
        (
            "oncekeeper/app.py",
            "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import oncekeeper.node.node",
            "stands on the same line or above it",
        ),
        ("node/node.py", "from oncekeeper.raft.replica import _engine", "_engine is private there"),
        ("raft/replica.py", "from .transport import links", "imports are absolute"),
        ("raft/ledger/claims.py", "import time", "imports time: it is pure"),
        ("raft/ledger/ledger.py", "from random import random", "imports random: it is pure"),
        ("node/coordinator/coordinator.py", "import asyncio", "imports asyncio: it is pure"),
        ("node/views/task/why.py", "import datetime\nnow = datetime.datetime.now()", "reads a clock"),
        ("dedup/ids.py", "text = open('x').read()", "calls open()"),
        ("raft/replica.py", "from pysyncobj import SyncObj", "only raft/consensus may"),
        ("worker/frames.py", "import pickle", "nothing is ever unpickled"),
        ("raft/messages.py", "from marshal import loads", "nothing is ever unpickled"),
    ],
)
def test_a_planted_violation_is_seen(tmp_path, file, text, said):
    neighbours = {"node/node.py": "", "raft/replica.py": "", "oncekeeper/message/envelope.py": ""}
    for each, content in (neighbours | {file: text}).items():
        (tmp_path / each).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / each).write_text(content + "\n")
    assert any(said in wrong and file.rpartition("/")[2] in wrong for wrong in violations(tmp_path))


def test_a_circle_is_seen(tmp_path):
    (tmp_path / "dedup").mkdir()
    (tmp_path / "dedup/ids.py").write_text("from oncekeeper.dedup import ranges\n")
    (tmp_path / "dedup/ranges.py").write_text("import oncekeeper.dedup.ids\n")
    assert [wrong for wrong in violations(tmp_path) if "circle" in wrong] == [
        "these files import each other in a circle: dedup/ids.py -> dedup/ranges.py -> dedup/ids.py"
    ]


def test_what_is_allowed_is_no_violation(tmp_path):
    for file, text in {
        "raft/consensus/engine.py": "import pysyncobj",
        "raft/replica.py": "import asyncio\nfrom oncekeeper.dedup.ids import Ids",
        "node/coordinator/base/partitions.py": "from bisect import bisect\nfrom oncekeeper.dedup.ids import Ids",
        "dedup/ids.py": "import hashlib",
    }.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text + "\n")
    assert violations(tmp_path) == []


STILL_PRIVATE = {
    "celery": set(),
    "django": {
        "oncekeeper.check_strategy Answer",
        "oncekeeper.handlers Handler",
        "oncekeeper.declarations.task_options TaskOptions",
        "oncekeeper.task_info UNGUESSABLE",
    },
}
"""The private names that each adapter imports: three types for annotations, and a constant.
Add none: what an adapter lacks becomes public."""


def is_public(module: str, name: str) -> bool:
    """A public name may also be imported from the module that defines it."""
    homes = MODULES | {"oncekeeper.databases": None, "oncekeeper.host.libraries": None}  # for adapters
    homes |= {"oncekeeper.message.broadcasts": None, "oncekeeper.schedules": ["parse"]}
    home = module if module in homes else "oncekeeper"
    if name not in (homes[home] or import_module(home).__all__):
        return not name and module in homes
    return getattr(import_module(home), name) is getattr(import_module(module), name)


@pytest.mark.parametrize("adapter", STILL_PRIVATE)
def test_an_adapter_imports_only_public_names(adapter: str):
    imported: set[tuple[str, str]] = set()
    for path in (ROOT / "oncekeeper" / adapter).rglob("*.py"):
        for node in ast.walk(tree_of(path)):
            if isinstance(node, ast.Import):
                imported |= {(each.name, "") for each in node.names}
            elif isinstance(node, ast.ImportFrom):
                assert not node.level, f"{path} has a relative import"
                imported |= {(node.module or "", each.name) for each in node.names}
    ours = {each for each in imported if each[0].partition(".")[0] == "oncekeeper"}
    others = {each for each in ours if each[0].split(".")[1:2] != [adapter]}
    assert {" ".join(each) for each in others if not is_public(*each)} <= STILL_PRIVATE[adapter]
