"""Imports the modules that an application includes, and finds modules with tasks that nothing imports."""

from __future__ import annotations

import importlib
import os
import pkgutil
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from types import ModuleType

from oncekeeper.errors import ApplicationError
from oncekeeper.text.text_files import BadText, read_text

FILES_MAX = 5_000
_NAME = re.compile(r"[^\W\d]\w*(\.[^\W\d]\w*)*(\.\*)?")
_IMPORTED = re.compile(r"^from \S+ import (\([^)]*|(?:\\\n|.)*)", re.MULTILINE)
# "<" is for "<frozen importlib._bootstrap>".
_OURS = ("<", os.path.dirname(os.path.dirname(__file__)), os.path.dirname(importlib.__file__))
_ELSEWHERE = {"node_modules", "site-packages", "__pycache__"}


def check_include(include: Iterable[str]) -> tuple[str, ...]:
    """Raises ValueError if ``include`` does not name modules."""
    if isinstance(include, str):
        raise ValueError(f"include={include!r} must be a list of modules: include=[{include!r}]")
    names = tuple(include)
    for name in names:
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError(f'include: {name!r} must be a module such as "shop.mail", or "shop.tasks.*"')
    return names


def import_included(include: Iterable[str]) -> None:
    """Imports these modules. ``package.*`` stands for all modules in the package, at any depth.

    Raises ApplicationError if an import fails."""
    for name in include:
        module = _import(name.removesuffix(".*"))
        if not name.endswith(".*"):
            continue
        places = getattr(module, "__path__", None)
        if places is None:
            raise ApplicationError(
                f"include: {name} needs a package, and {module.__name__} is a single module"
            )
        _import_below(places, f"{module.__name__}.")


def _import_below(places: Iterable[str], prefix: str) -> None:
    for found in pkgutil.iter_modules(places, prefix):
        if found.name.endswith(".__main__"):
            continue  # importing it would run a program
        module = _import(found.name)
        if found.ispkg:
            _import_below(module.__path__, f"{found.name}.")


def _import(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except (Exception, SystemExit) as error:
        # The user's module may raise anything at import. The node must report it, and not start.
        raise ApplicationError(
            f"include: importing {name} failed: {type(error).__name__}: {error}"
        ) from error


def forgotten(target: str, directory: Path) -> Iterator[str]:
    """Yields the modules below ``directory`` that seem to have tasks of the application ``target``, but were not
    imported with it. Their tasks would become dead letters.

    A module counts if it imports the application's name, and decorates with its ``task``."""
    name = target.rpartition(":")[2]
    word = re.compile(rf"\b{name}\b")
    decorator = re.compile(rf"^@{name}\.task\b", re.MULTILINE)
    files = (getattr(module, "__file__", None) for module in list(sys.modules.values()))
    known = {os.path.realpath(file) for file in files if file}
    for file in islice(python_files(directory), FILES_MAX):
        is_test = file.name.startswith("test_") or file.name == "conftest.py"
        if is_test or os.path.realpath(file) in known:
            continue
        try:
            text = read_text(file, is_ascii=True)
        except OSError, BadText:
            continue
        if decorator.search(text) and any(map(word.search, _IMPORTED.findall(text))):
            parts = file.relative_to(directory).with_suffix("").parts
            yield ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def python_files(directory: Path) -> Iterator[Path]:
    """Yields the files below ``directory``, also those behind links. Leaves out folders that cannot be packages of
    the application."""
    seen = [os.path.realpath(directory)]
    for folder, folders, files in os.walk(directory, followlinks=True):
        folders[:] = sorted(each for each in folders if each.isidentifier() and each not in _ELSEWHERE)
        for name in folders[:]:
            if os.path.islink(path := os.path.join(folder, name)):
                target = os.path.realpath(path)
                if any(os.path.commonpath([target, each]) in (target, each) for each in seen):
                    # The target contains a folder that we have seen, or is inside one. Its files would repeat.
                    folders.remove(name)
                else:
                    seen.append(target)
        for name in sorted(files):
            if name.endswith(".py"):
                yield Path(folder, name)


def import_trace(error: ApplicationError) -> str:
    """Returns the frames of the user's own files that led to the error, without ours and those of importlib."""
    if error.__cause__ is None:
        return ""
    frames = traceback.extract_tb(error.__cause__.__traceback__)
    return "".join(traceback.format_list([each for each in frames if not each.filename.startswith(_OURS)]))
