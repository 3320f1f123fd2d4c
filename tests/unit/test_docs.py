"""The documents speak of what is there: links, commands, settings, files, and Python that at least compiles."""

from __future__ import annotations

import ast
import io
import json
import re
import shlex
import tokenize
import tomllib
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from urllib.parse import unquote

import pytest
import typer.main
from msgspec import NODEFAULT
from msgspec.structs import fields
from packaging.requirements import Requirement

from oncekeeper.cli.program import build
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.worker import work_journal as journal
from oncekeeper.worker.frames import FRAME_BYTES_MAX, CancelTask, Job, Progressed, ReportFrame, WorkerHello
from oncekeeper.worker.messages import Ended, HandlerInfo, Mode, Part, Report, Work
from tests.support.docs import BLOCK, DOCS, GENERATED, by_hand, generated_pages, written
from tests.support.examples import TESTED_BY
from tests.support.imports import FOLDERS, sources
from tests.support.reference.commands import commands
from tests.support.surface import MODULES

# --- the documents speak of what is there: links, commands, settings, and Python that at least compiles ---------

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")])
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")


def by_name(path):
    return str(path.relative_to(ROOT))


def blocks(path, kind):
    return [text for language, text in BLOCK.findall(path.read_text("utf-8")) if language == kind]


def anchors(path):
    """As GitHub makes them: lower case, punctuation dropped, blanks as hyphens."""
    headings = re.findall(r'^(?:#+ |<a id=")(.*?)(?:"></a>)?$', path.read_text("utf-8"), re.M)
    return {re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-") for text in headings}


COMMANDS = commands()


def said_commands(path):
    """Each command of a document as its words: in console blocks after a prompt, and in `code` with our name."""
    text = path.read_text("utf-8")
    lines = [
        line[2:]
        for block in blocks(path, "console")
        for line in block.replace("\\\n", " ").splitlines()
        if line.startswith("$ ")
    ]
    lines += re.findall(r"`(oncekeeper [a-z][^`]*)`", BLOCK.sub("", text))
    for line in lines:
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        words = []
        for token in [*lexer, ";"]:
            if set(token) <= set("();<>|&"):
                if words:
                    yield words
                words = []
            else:
                words.append(token)


def our_command(words):
    """Returns the command `oncekeeper` among these words, also if sudo, docker or kubectl runs it."""
    if words[0] in ("sudo", "docker", "kubectl") and {"-u", "exec"} & set(words):
        # The last one, because a container may have that name, too.
        named = [at for at, word in enumerate(words) if re.fullmatch(r"(.*/bin/)?oncekeeper", word)]
        return ["oncekeeper", *words[named[-1] + 1 :]] if named else []
    return words if words[0] == "oncekeeper" else []


@pytest.mark.parametrize("path", DOCUMENTS, ids=by_name)
def test_links_lead_somewhere(path):
    for target in LINK.findall(BLOCK.sub("", path.read_text("utf-8"))):
        if target.startswith(("http://", "https://")):
            continue
        file, _, anchor = unquote(target).partition("#")
        there = (path.parent / file).resolve() if file else path
        assert there.exists(), f"{by_name(path)}: {target}"
        if anchor:
            assert anchor in anchors(there), f"{by_name(path)}: {target}; there are {sorted(anchors(there))}"


@pytest.mark.parametrize("path", DOCUMENTS, ids=by_name)
def test_python_in_documents_compiles(path):
    for text in blocks(path, "python"):
        compile(text, by_name(path), "exec")


@pytest.mark.parametrize("path", DOCUMENTS, ids=by_name)
def test_commands_in_documents_exist_with_their_options(path):
    for line in said_commands(path):
        words = our_command(line)
        if not words:
            continue
        path_words = tuple(words[1:3]) if tuple(words[1:3]) in COMMANDS else tuple(words[1:2])
        if path_words == ("--install-completion",):
            continue
        assert path_words in COMMANDS, f"{by_name(path)}: {words}"
        known = {option for parameter in COMMANDS[path_words].params for option in parameter.opts}
        known |= {option for parameter in COMMANDS[path_words].params for option in parameter.secondary_opts}
        for word in words:
            if re.fullmatch(r"--[a-z][a-z-]*", word):
                assert word in known | {"--help"}, (
                    f"{by_name(path)}: {words}: {word}; there are {sorted(known)}"
                )


def test_every_command_takes_json():
    for words, command in COMMANDS.items():
        assert any("--json" in parameter.opts for parameter in command.params), words


def test_every_command_explains_itself(capsys):
    program = typer.main.get_command(build())
    for words in COMMANDS:
        program([*words, "--help"], standalone_mode=False)
        assert " ".join(words) in capsys.readouterr().out


def test_messages_in_documents_are_json_and_are_tasks():
    jsonschema = pytest.importorskip("jsonschema")
    schema = json.loads((ROOT / "oncekeeper" / "task.schema.json").read_text("utf-8"))
    found = []
    for path in DOCUMENTS:
        found += re.findall(r"'(\{\"handler\".*?\})'(?=\s|$)", path.read_text("utf-8"), re.M)
    right = [text for text in found if '"to": 5' not in text and "-1" not in text]
    assert right
    for text in right:
        jsonschema.validate(json.loads(text), schema)


# --- a test takes each example of the manual --------------------------------------------------------------------

MANUAL = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]


@pytest.mark.parametrize("path", MANUAL, ids=by_name)
def test_each_example_has_a_test(path):
    """If this fails, let a test take the new example from its page, and count it in tests/support/examples.py."""
    page = by_name(path).removeprefix("docs/")
    text = by_hand(path)
    tests = TESTED_BY.get(page, {})
    assert sum(language != "text" for language, _ in BLOCK.findall(text)) == sum(tests.values())
    assert not re.search(r"\n\n    \S", BLOCK.sub("", text)), "put examples between ```"
    assert [test for test in tests if page not in (ROOT / "tests" / test).read_text("utf-8")] == []


# --- the reference is generated from the code, and leaves nothing out -------------------------------------------


@pytest.mark.parametrize("page", generated_pages(), ids=by_name)
def test_generated_parts_are_as_new_as_the_code(page):
    text = page.read_text("utf-8")
    assert text.count("<!--") == 2 * len(GENERATED.findall(text))
    assert text == written(text), "run: python -m tests.support.docs"


def sections(page):
    return set(re.findall(r"^### `?(.*?)`?$", (DOCS / "reference" / page).read_text("utf-8"), re.M))


def test_the_reference_has_every_command_route_and_public_name():
    """If one is missing, add it to the comment that begins a generated part of its page."""
    assert {" ".join(words) for words, each in COMMANDS.items() if not each.hidden} <= sections("cli.md")
    assert {f"{route.method} {route.path}" for route in ROUTES} == sections("routes.md")
    public = {name for module, names in MODULES.items() for name in names or import_module(module).__all__}
    errors = re.findall(r"`(?:except )?(\w+)`", (DOCS / "reference/errors.md").read_text("utf-8"))
    assert public <= {*errors, *(part for name in sections("python-api.md") for part in name.split("."))}


@pytest.mark.parametrize("path", [ROOT / "README.md", DOCS / "index.md"], ids=by_name)
def test_the_front_pages_link_to_every_page(path):
    linked = {path.parent / target for target in LINK.findall(path.read_text("utf-8"))}
    assert set(DOCS.glob("*/*.md")) - linked == set()


# --- comments and documents name files that exist, so that nobody looks for one that was moved ------------------

NAME = re.compile(r"(?<![\w./<{*~-])((?:[\w-]+/)*[\w-]+\.(?:py|c))\b(?!\()")
READERS_OWN = {
    "letters.py", "manage.py", "payments.py", "post.py", "shop.py", "worker.py",
    "mysite/settings.py", "orders/tasks.py", "orders/tests.py", "orders/views.py",
    "test_cluster.py", "test_receipt.py",
}  # fmt: skip
"""Files that the documentation lets its readers write."""
OTHERS = {"manage.py", "__init__.py", "conftest.py", "coverage.py", "setup.py", "sitecustomize.py"}
"""Names of libraries, and of files that Python itself looks for."""


def comments(path: Path) -> Iterator[str]:
    """Yields the comments and docstrings of a Python file."""
    text = path.read_text("utf-8")
    if not missing(text, path.parent):
        return  # quicker than a look at each comment
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            yield ast.get_docstring(node) or ""
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type == tokenize.COMMENT:
            yield token.string


def missing(text: str, folder: Path) -> list[str]:
    """Returns the file names in a text that are neither there from the repository's top nor from the text's
    folder."""
    return [
        name
        for name in NAME.findall(text)
        if not any((place / name).exists() for place in (ROOT, folder)) and name not in OTHERS
    ]


@pytest.mark.parametrize("path", DOCUMENTS, ids=by_name)
def test_a_document_names_files_that_exist(path: Path) -> None:
    # Drawings of folders are no names of files.
    text = re.sub(r"^```text\n.*?^```", "", path.read_text("utf-8"), flags=re.MULTILINE | re.DOTALL)
    assert set(missing(text, path.parent)) <= READERS_OWN


@pytest.mark.parametrize("folder", [*FOLDERS, "tests"])
def test_comments_name_files_that_exist(folder: str) -> None:
    files = (ROOT / "tests").rglob("*.py") if folder == "tests" else sources(ROOT)
    wrong = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in files
        if path.relative_to(ROOT).parts[0] == folder
        for text in comments(path)
        for name in missing(text, path.parent)
    ]
    assert wrong == []


# --- the page that explains how to write a worker has the names and numbers of the code -------------------------

PAGE = (ROOT / "docs" / "reference/worker-protocol.md").read_text("utf-8")


def needed(struct: type) -> list[str]:
    return [each.name for each in fields(struct) if each.default is NODEFAULT]


def section(begin: str, end: str) -> list[str]:
    return re.findall(r"`(\w+)`", PAGE.partition(begin)[2].partition(end)[0])


def test_fields_are_named_in_their_order() -> None:
    assert section("A **handler** is an array:", ".\n") == needed(HandlerInfo)
    work = [name for name in section("A **work** is a map.", "The other fields") if hasattr(Work, name)]
    assert set(needed(Work)) <= set(work)
    assert section("A **report** is a map", "Each task") == needed(Report)
    assert [each.name for each in fields(Part)][:5] == ["at", "count", "ended", "results", "error"]
    for struct in (WorkerHello, Job, ReportFrame, CancelTask):
        shown = ", ".join(each.name for each in fields(struct))
        assert f'["{struct.__struct_config__.tag}", {shown}]' in PAGE
    assert f'["progressed", {", ".join(each.name for each in fields(Progressed))[:-10]}' in PAGE


def test_numbers_are_those_of_the_code() -> None:
    assert f"{FRAME_BYTES_MAX >> 20} MiB" in PAGE
    assert f"byte {journal.LEASE_AT} " in PAGE
    assert f"the last {journal.CELLS_BYTES:,} bytes | {journal.CELL_COUNT:,} **cells**" in PAGE
    assert [int(state) for state in journal.State] == [0, 1, 2, 3, 4]
    assert [int(mode) for mode in (Mode.RUN, Mode.CHECK, Mode.VALIDATE)] == [1, 2, 3]
    ends = Ended.DONE, Ended.RAISED, Ended.INVALID, Ended.CRASHED, Ended.NOT_STARTED
    assert [int(end) for end in (*ends, Ended.TRUE, Ended.FALSE, Ended.UNSURE)] == [1, 2, 3, 4, 6, 7, 8, 9]


# --- requirements.lock, from which `make` installs, agrees with the ranges of pyproject.toml --------------------


def test_every_declared_dependency_is_locked_at_a_version_of_its_range():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    declared = [
        *project["dependencies"],
        *(line for extra in project["optional-dependencies"].values() for line in extra),
    ]
    locked = dict(
        re.findall(r"^([a-z0-9-]+)==([^ ;]+)", (ROOT / "requirements.lock").read_text(), re.MULTILINE)
    )
    wrong = [
        f"{wanted}: locked is {locked.get(wanted.name)}"
        for wanted in map(Requirement, declared)
        if locked.get(wanted.name) not in wanted.specifier
    ]
    assert wrong == [], "run `make lock`"
