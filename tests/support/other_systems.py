"""Makes Linux look like macOS or Windows to Oncekeeper, in a process and in all that it starts.

What those systems lack is read from the stubs of the standard library that come with mypy. Other packages keep
these names, because they would choose their code by the real system."""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterator
from importlib.metadata import distribution
from pathlib import Path
from types import SimpleNamespace

from oncekeeper.node.cluster.spawning import child_environment

MACOS = "darwin"
WINDOWS = "win32"
STUBS = Path(str(distribution("mypy").locate_file("mypy/typeshed/stdlib")))
MODULES = ("errno", "fcntl", "grp", "mmap", "os", "pwd", "resource", "select", "signal", "socket", "time")

SITECUSTOMIZE = """
import builtins, os, sys, types

getframe, real_import = sys._getframe, builtins.__import__


def is_ours(names):
    return getattr(names.get("__spec__"), "name", "").partition(".")[0] == "oncekeeper"


def hide(module, lacking):
    class Hiding(types.ModuleType):
        def __getattribute__(self, name):
            if name in lacking and is_ours(getframe(1).f_globals):
                if name == "platform":
                    return SYSTEM
                raise AttributeError(f"{SYSTEM} has no {name}")
            return super().__getattribute__(name)

    module.__class__ = Hiding


def import_some(name, globals=None, locals=None, fromlist=(), level=0):
    if name in NO_MODULES and is_ours(globals or {}):
        raise ModuleNotFoundError(f"{SYSTEM} has no {name}")
    if is_ours(globals or {}) and (lacking := set(NO_NAMES.get(name, ())).intersection(fromlist or ())):
        raise ImportError(f"{SYSTEM} has no {lacking}")
    return real_import(name, globals, locals, fromlist, level)


def refuse(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(2, f"{SYSTEM} has no such file", arguments[0])
    if event == "ctypes.dlsym" and str(arguments[1]).startswith(("prctl", "statx", "syscall", "timerfd")):
        raise AttributeError(f"{SYSTEM} has no {arguments[1]}")


for name, lacking in {**NO_NAMES, "sys": ["platform"]}.items():
    hide(real_import(name), frozenset(lacking))
builtins.__import__ = import_some
sys.addaudithook(refuse)
"""


def environment_of(system: str, folder: Path) -> dict[str, str]:
    """Returns the environment for processes on that system. Its files are in a new folder below ``folder``."""
    # pyproject.toml asks for uvloop only on Linux
    no_modules = ["uvloop"]
    no_names = {}
    for module in MODULES:
        stub = next(
            each for each in (STUBS / module / "__init__.pyi", STUBS / f"{module}.pyi") if each.exists()
        )
        body = ast.parse(stub.read_text()).body
        has = set(_names(body, system))
        no_names[module] = sorted(set(_names(body, "linux")) - has)
        if system == WINDOWS and module in ("fcntl", "grp", "pwd", "resource"):
            no_modules.append(module)
    if system == MACOS:
        no_names["select"].append("poll")  # some builds of Python lack it
    site = folder / f".{system}"
    site.mkdir()
    facts = f"SYSTEM, NO_MODULES, NO_NAMES = {(system, no_modules, no_names)!r}"
    (site / "sitecustomize.py").write_text(facts + SITECUSTOMIZE)
    environment = child_environment()
    paths = [str(site), *filter(None, [environment.get("PYTHONPATH")])]
    return environment | {"PYTHONPATH": os.pathsep.join(paths), "PATH": f"{site}:{environment['PATH']}"}


def _names(body: list[ast.stmt], system: str) -> Iterator[str]:
    """Yields the names that a stub defines for a system."""
    that = SimpleNamespace(platform=system, version_info=sys.version_info)
    for statement in body:
        match statement:
            case ast.If(test, then, otherwise):
                yield from _names(then if eval(ast.unparse(test), {"sys": that}) else otherwise, system)
            case ast.FunctionDef(name) | ast.ClassDef(name) | ast.AnnAssign(ast.Name(name)):
                yield name
            case ast.Assign([ast.Name(name)]):
                yield name
            case ast.ImportFrom(names=names):
                yield from (each.asname for each in names if each.asname)
