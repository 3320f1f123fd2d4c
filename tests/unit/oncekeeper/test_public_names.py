"""What `import oncekeeper` offers: every public name, each loaded when it is first used."""

from __future__ import annotations

import ast
import inspect
import pickle
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import oncekeeper
from oncekeeper.examples import shop
from tests.support.surface import MODULES, OF_DJANGO, modules_in, read
from tests.unit.test_surface import LISTS, with_todays_modules


def names_for_type_checkers() -> dict[str, str]:
    """Each name that a type checker sees, and the module that it is imported from."""
    tree = ast.parse(Path(oncekeeper.__file__).read_text("utf-8"))
    (block,) = (
        part.body for part in tree.body if isinstance(part, ast.If) and "not" not in ast.unparse(part.test)
    )
    return {
        name.name: str(each.module)
        for each in block
        if isinstance(each, ast.ImportFrom)
        for name in each.names
    }


def test_python_finds_the_names_that_type_checkers_see() -> None:
    seen = names_for_type_checkers()
    assert sorted(seen) == sorted(oncekeeper.__all__)
    for name, module in seen.items():
        defined = import_module(module)
        assert getattr(oncekeeper, name) is getattr(defined, name)
    assert oncekeeper.checks is import_module("oncekeeper.checks")


def public_modules() -> set[str]:
    """Returns the import paths that a release has promised, or that the next one will promise."""
    released = {name for file in LISTS for name in modules_in(read(with_todays_modules(file.read_text())))}
    former = {"oncekeeper.app", "oncekeeper.cli"}  # they still work, but are no longer documented
    return (released - former | MODULES.keys() | OF_DJANGO.keys()) - {"oncekeeper"}


def test_the_package_lists_its_public_modules() -> None:
    assert set(re.findall(r"``(oncekeeper\.[\w.]+)``", oncekeeper.__doc__ or "")) == public_modules()


def test_the_first_line_of_each_module_says_whether_it_is_public() -> None:
    public = public_modules()
    with_public_names = set(names_for_type_checkers().values())

    def first_line(module: str) -> str:
        if module in public:
            return "# Public: programs import this module by its name."
        if module in with_public_names:
            return "# A private module that defines public names. Programs import those from `oncekeeper`."
        return "# Private: programs import nothing from here."

    files = Path(oncekeeper.__file__).parent.glob("[!_]*.py")
    found = {f"oncekeeper.{file.stem}": file.read_text("utf-8").partition("\n")[0] for file in files}
    assert found == {module: first_line(module) for module in found}


def test_a_star_import_and_dir_have_every_name() -> None:
    found: dict[str, object] = {}
    exec("from oncekeeper import *", found)
    assert set(oncekeeper.__all__) <= found.keys()
    assert set(oncekeeper.__all__) <= set(dir(oncekeeper))


@pytest.mark.nightly
def test_modules_that_type_checkers_see_as_attributes_are_there_from_the_start() -> None:
    modules = sorted({name for name in names_for_type_checkers().values() if name != "oncekeeper"})
    for module in modules:
        assert module in loaded_by(f"import oncekeeper; {module}")


def test_errors_and_tasks_pass_between_processes() -> None:
    """An error that cannot be unpickled makes a ``multiprocessing.Pool`` wait for ever."""

    def passed(value: object) -> object:
        return pickle.loads(pickle.dumps(value))  # noqa: S301

    classes = [each for each in vars(oncekeeper.errors).values() if inspect.isclass(each)]
    for error in [each for each in classes if issubclass(each, Exception)]:
        _, *wanted = inspect.signature(error.__init__).parameters.values()
        sent = error(*("text" for each in wanted if each.default is each.empty and each.name != "kwargs"))
        received = passed(sent)
        assert (type(received), str(received), vars(received)) == (error, str(sent), vars(sent))
    assert passed(shop.charge) is shop.charge


def loaded_by(statement: str) -> set[str]:
    program = f"import sys; before = set(sys.modules); {statement}; print(*sys.modules.keys() - before)"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    return set(ran.stdout.split())


def test_the_package_alone_loads_none_of_its_modules() -> None:
    """Otherwise every import of a part of the package would pay for the whole public API."""
    assert {
        name for name in loaded_by("import oncekeeper") if name.startswith(("oncekeeper.", "msgspec"))
    } == set()


def test_an_application_is_imported_without_what_it_may_never_use() -> None:
    loaded = loaded_by("from oncekeeper import App")
    assert "oncekeeper.app" in loaded
    assert loaded & {"asyncio", "httpx", "importlib.metadata", "sqlalchemy", "ssl"} == set()
