"""Reads from the source who imports whom, and names every import that the architecture forbids."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import NamedTuple

FOLDERS = ("dedup", "raft", "oncekeeper", "worker", "node", "console", "cli", "chaos")

LINES: Sequence[Sequence[str]] = (
    ("chaos/cli.py", "node/cli.py", "oncekeeper/__main__.py"),
    ("oncekeeper/django/management", "oncekeeper/django/testing.py"),
    ("chaos/bench", "chaos/demo", "chaos/report.py"),
    ("chaos/local_kafka", "chaos/scenarios", "chaos/simulation"),
    ("cli",),
    ("chaos/harness/containers.py", "chaos/managed", "node/companion"),
    ("node/__main__.py", "node/diskless", "console"),
    ("node/system.py",),
    ("chaos/pytest_plugin.py", "node/local_api.py"),
    ("chaos/testing", "node/http", "node/node.py"),
    ("node/wiring.py",),
    ("node/ledger_events.py", "node/mode.py", "node/recovery", "node/shutdown.py"),
    ("node/remote", "worker/celery"),
    ("chaos/harness", "node/agent", "node/code", "node/leader", "node/session"),
    ("chaos/workload", "node/effects", "node/operations", "node/peers.py"),
    ("node/views/cluster",),
    ("node/views/runs", "node/views/search"),
    ("node/views/graph",),
    ("node/views/attention",),
    ("node/views/counts",),
    ("node/views/task",),
    ("node/views",),
    ("node/fan_out.py", "node/unseeing_coordinator.py"),
    (
        "chaos/strike_and_heal.py",
        "chaos/invariants",
        "node/api.py",
        "node/coordinator",
        "node/http_session.py",
        "node/ports.py",
    ),
    ("node/coordinator/sharing", "node/coordinator/waiting"),
    ("node/coordinator/scheduling",),
    ("node/coordinator/base",),
    ("node/links.py", "node/telemetry", "raft/port.py", "raft/replica.py", "raft/stored"),
    (
        "chaos/recording",
        "node/chaos_hooks.py",
        "node/cluster",
        "node/history",
        "node/pools",
        "node/writer",
        "raft/replica_config.py",
    ),
    ("worker",),
    ("oncekeeper", "raft/consensus", "raft/ledger", "raft/proposals.py", "raft/transport"),
    ("raft/members.py",),
    ("raft/messages.py", "raft/storage"),
    ("dedup",),
    ("oncekeeper/host/systems.py",),
)
"""Imports run down this page: a file may import from the lines below its own, and from its own folder."""
LINE_OF = {unit: number for number, line in enumerate(LINES) for unit in line}

PURE = (
    "dedup/*.py",
    "raft/ledger/*.py",
    "oncekeeper/raised/undecidable.py",
    "raft/members.py",
    "raft/messages.py",
    "raft/storage/format.py",
    "raft/stored/rows.py",
    "node/coordinator/**/*.py",
    "node/history/model.py",
    "oncekeeper/log/fingerprints.py",
    "node/telemetry/activity.py",
    "node/views/task/state.py",
    "node/views/task/summary.py",
    "node/views/task/task_facts.py",
    "node/views/task/why.py",
    "node/views/task/limits_of_task.py",
    "node/views/task/merged_tasks.py",
    "node/views/task/value_of_task.py",
    "worker/failure_watch.py",
    "worker/held_up.py",
    "worker/messages.py",
    "worker/room.py",
    "worker/throttle.py",
    "oncekeeper/text/cutting.py",
    "oncekeeper/text/words.py",
    "oncekeeper/encryption/keyring.py",
    "oncekeeper/log/children.py",
    "oncekeeper/log/delay_port.py",
    "oncekeeper/message/firings.py",
    "oncekeeper/message/after_order.py",
    "oncekeeper/message/flows.py",
    "oncekeeper/message/parent_names.py",
    "oncekeeper/log/generation.py",
    "oncekeeper/log/items.py",
    "oncekeeper/log/partitioning.py",
    "oncekeeper/log/locating.py",
    "oncekeeper/log/pages.py",
    "oncekeeper/log/port.py",
    "oncekeeper/log/reach.py",
    "oncekeeper/message/formats.py",
    "oncekeeper/message/calls.py",
    "oncekeeper/message/value_forms.py",
    "oncekeeper/message/value_keys.py",
    "oncekeeper/runs/names.py",
)
"""Files that use no clock, no I/O and no randomness, so that the simulation can run them as they are."""

PURE_LIBRARY = frozenset(
    [
        "__future__",
        "array",
        "base64",
        "bisect",
        "bitarray",
        "collections",
        "contextlib",
        "copy",
        "dataclasses",
        "decimal",
        "enum",
        "functools",
        "google_crc32c",
        "hashlib",
        "heapq",
        "itertools",
        "math",
        "mmh3",
        "attrs",
        "msgspec",
        "operator",
        "re",
        "string",
        "struct",
        "types",
        "typing",
        "zlib",
    ]
)
"""What pure files may import besides each other: data structures, arithmetic, bytes and types."""

PURE_EXCEPTIONS = {("dedup/bloom.py", "mmap"), ("dedup/views.py", "ctypes"), ("dedup/views.py", "weakref")}
"""The Bloom filter's anonymous memory: no file is mapped, and the kernel clears it. And the garbage
collector's: a list that it need not look through, and views that end when nobody holds them. No answer depends
on any of these."""

CLOCKS = {"datetime": frozenset({"now", "utcnow", "today"})}
"""Modules that pure files may use except for these functions, which read a clock."""

PURE_NEIGHBOURS = {
    "oncekeeper.worker.causes",
    "oncekeeper.message.decoding_errors",
    "oncekeeper.message.envelope",
    "oncekeeper.message.wire",
    "oncekeeper.errors",
    "oncekeeper.letters",
    "oncekeeper.declarations.limits",
}
"""Files outside of PURE that pure files may use, because they hold values and text only."""

IMPORTERS = ("__import__", "importlib.import_module")
ENGINE_LIBRARY = "pysyncobj"
ENGINE = "raft/consensus"
UNPICKLERS = frozenset({"pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle"})


class Import(NamedTuple):
    file: str  # relative to the repository
    line: int
    module: str  # absolute, dotted; a submodule if the statement names one
    name: str = ""  # what a `from` import takes out of the module
    at_run_time: bool = True  # False: only a type checker sees it

    @property
    def top(self) -> str:
        return self.module.partition(".")[0]

    def __str__(self) -> str:
        return f"{self.file}:{self.line} imports {self.module}"


def sources(root: Path) -> Iterator[Path]:
    """Yields every source file of the packages once: by its folder, not by the link in oncekeeper/."""
    for folder in FOLDERS:
        for path in sorted((root / folder).rglob("*.py")):
            if folder != "oncekeeper" or path.relative_to(root).parts[1] not in FOLDERS:
                yield path


def module_of(file: str) -> str:
    """Returns the dotted name under which the file ``raft/replica.py`` is imported: ``oncekeeper.raft.replica``."""
    parts = file.removesuffix(".py").removesuffix("/__init__").split("/")
    return ".".join(parts if parts[0] == "oncekeeper" else ["oncekeeper", *parts])


def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text("utf-8"))


class Outline(NamedTuple):
    imports: list[Import]
    classes: list[tuple[str, int]]  # those at the top level, each with the number of its lines


@cache
def outline_of(path: Path, root: Path) -> Outline:
    """Parses a file once for all tests. Keeps no tree, because each collection of garbage would visit it."""
    file = str(path.relative_to(root))
    text = path.read_text("utf-8")
    tree = ast.parse(text)
    found = list(_import_statements(file, tree, at_run_time=True))
    if "__import__" in text or "import_module" in text:
        found += _import_calls(file, tree)
    classes = [each for each in tree.body if isinstance(each, ast.ClassDef)]
    return Outline(found, [(each.name, each.end_lineno - each.lineno) for each in classes])


def imports(path: Path, root: Path) -> list[Import]:
    """Returns every import of a file, also those inside of functions and under TYPE_CHECKING."""
    return outline_of(path, root).imports


def _import_statements(file: str, node: ast.AST, at_run_time: bool) -> Iterator[Import]:
    if isinstance(node, ast.Import):
        for alias in node.names:
            yield Import(file, node.lineno, alias.name, "", at_run_time)
    elif isinstance(node, ast.ImportFrom):
        module = "." * node.level + (node.module or "")
        for alias in node.names:
            yield Import(file, node.lineno, module, alias.name, at_run_time)
    is_for_types = isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test)
    for block in ("body", "orelse", "handlers", "finalbody", "cases"):
        for inner in getattr(node, block, ()):
            yield from _import_statements(file, inner, at_run_time and not (is_for_types and block == "body"))


def _import_calls(file: str, tree: ast.Module) -> Iterator[Import]:
    for found in ast.walk(tree):
        if (
            isinstance(found, ast.Call)
            and found.args
            and isinstance(found.args[0], ast.Constant)
            and ast.unparse(found.func) in IMPORTERS
        ):
            yield Import(file, found.lineno, str(found.args[0].value))


def violations(root: Path) -> list[str]:
    """Returns a sentence for each place in the tree that breaks a rule of the architecture."""
    files = {module_of(str(path.relative_to(root))): str(path.relative_to(root)) for path in sources(root)}
    pure = {str(path.relative_to(root)) for pattern in PURE for path in root.glob(pattern)}
    wrong: list[str] = []
    graph: dict[str, set[str]] = {file: set() for file in files.values()}
    for path in sources(root):
        file = str(path.relative_to(root))
        found = imports(path, root)
        for each in found:
            target = files.get(f"{each.module}.{each.name}") or files.get(each.module)
            if target is not None and target != file:
                graph[file].add(target)
            wrong += _forbidden(each, target)
        if file in pure:
            wrong += _impure(path, found, files, pure)
    if found_circle := circle(graph):
        wrong.append(f"these files import each other in a circle: {' -> '.join(found_circle)}")
    return wrong


def old_names(paths: Iterable[Path], root: Path) -> list[str]:
    """Returns the imports that name a folder as a package of its own, as in ``import raft``.

    Such a module would exist twice, once under each name, and ``isinstance`` would fail between the two.
    """
    folders = set(FOLDERS) - {"oncekeeper"}
    likely = re.compile(rf"\b(from|import|import_module\(.|__import__\(.) *({'|'.join(folders)})\b")
    return [
        f"{each}: write oncekeeper.{each.module}"
        for path in paths
        if likely.search(path.read_text("utf-8"))
        for each in imports(path, root)
        if each.top in folders
    ]


def _forbidden(each: Import, target: str | None) -> Iterator[str]:
    if target is not None and not _may_import(each.file, target):
        yield f"{each}, which stands on the same line or above it in LINES"
    if each.module.startswith("."):
        yield f"{each}: imports are absolute"
    if each.top in UNPICKLERS:
        yield f"{each}: nothing is ever unpickled"
    if each.top == ENGINE_LIBRARY and unit_of(each.file) != ENGINE:
        yield f"{each}: only {ENGINE} may"
    if target is not None and each.name.startswith("_") and unit_of(target) != unit_of(each.file):
        yield f"{each}: {each.name} is private there"


@cache
def unit_of(file: str) -> str:
    """Returns the entry of LINES that the file belongs to; "" for the empty ``__init__`` files of top folders."""
    entries = [unit for line in LINES for unit in line if file == unit or file.startswith(unit + "/")]
    return max(entries, key=len, default="")


def _may_import(file: str, target: str) -> bool:
    ours = unit_of(file)
    theirs = unit_of(target)
    return ours == theirs or LINE_OF.get(ours, -1) < LINE_OF.get(theirs, len(LINES))


def _impure(path: Path, found: Sequence[Import], files: Mapping[str, str], pure: set[str]) -> Iterator[str]:
    for each in found:
        if not each.at_run_time or (each.file, each.top) in PURE_EXCEPTIONS:
            continue
        if each.top == "oncekeeper":
            modules = {each.module, f"{each.module}.{each.name}"}
            if not modules & PURE_NEIGHBOURS and not {files.get(module) for module in modules} & pure:
                yield f"{each}: it is pure, and that is not on the list of pure files"
        elif each.top not in PURE_LIBRARY and each.top not in CLOCKS:
            yield f"{each}: it is pure"
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.Attribute) and any(node.attr in names for names in CLOCKS.values()):
            if ast.unparse(node.value).split(".")[0] in CLOCKS:
                yield f"{path.name}:{node.lineno} is pure and reads a clock: {ast.unparse(node)}"
        elif (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Name)
            and node.func.id in ("open", "print", "input")
        ):
            yield f"{path.name}:{node.lineno} is pure and calls {node.func.id}()"


def circle(graph: Mapping[str, set[str]]) -> list[str]:
    """Returns files that import each other in a circle, or nothing."""
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []
