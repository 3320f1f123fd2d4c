"""A listener hears of a module when the application imports it, and the import stays as it was."""

import sys
from importlib import import_module
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec

import pytest

from oncekeeper.celery.import_watch import when_imported

NAME = "watched_library"


@pytest.fixture
def heard(tmp_path, monkeypatch):
    (tmp_path / f"{NAME}.py").write_text("VERSION = 2")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    yield []
    sys.modules.pop(NAME, None)


def test_the_listener_gets_the_whole_module_only_when_the_application_imports_it(heard):
    when_imported(NAME, lambda module: heard.append(module.VERSION))
    assert (find_spec(NAME).loader.is_package(NAME), heard) == (False, [])
    module = import_module(NAME)
    assert (heard, type(module.__loader__), type(module.__spec__.loader)) == ([2], *[SourceFileLoader] * 2)


def test_the_listener_gets_a_module_at_once_that_is_imported(heard):
    module = import_module(NAME)
    when_imported(NAME, heard.append)
    assert heard == [module]


def test_a_missing_module_stays_missing(heard):
    when_imported("no_such_library", heard.append)
    assert (find_spec("no_such_library"), heard) == (None, [])


class AsksAllFinders:
    """The import hook of a tracing library, such as that of wrapt."""

    asks = 0

    def find_spec(self, name, path, target=None):
        self.asks += name == NAME
        return find_spec(name) if name == NAME and self.asks == 1 else None


@pytest.mark.parametrize("position", [0, 1])
def test_the_import_hook_of_another_library_still_works(heard, position):
    when_imported(NAME, heard.append)
    sys.meta_path.insert(position, other := AsksAllFinders())
    module = import_module(NAME)
    assert (set(heard), other.asks, type(module.__loader__)) == ({module}, 2, SourceFileLoader)


class AsksTheOtherFinders:
    """An import hook that avoids only itself, and has no other guard against a loop."""

    def find_spec(self, name, path, target=None):
        specs = (each.find_spec(name, path, target) for each in sys.meta_path if each is not self)
        return next(filter(None, specs), None)


@pytest.mark.parametrize("position", [0, 1])
def test_an_import_hook_that_asks_ours_in_turn_makes_no_loop(heard, position):
    when_imported(NAME, heard.append)
    sys.meta_path.insert(position, AsksTheOtherFinders())
    module = import_module(NAME)
    assert (heard, type(module.__loader__)) == ([module], SourceFileLoader)


@pytest.mark.parametrize("is_imported", [False, True])
def test_a_listener_that_fails_is_logged_and_breaks_no_import(heard, caplog, is_imported):
    if is_imported:
        import_module(NAME)
    when_imported(NAME, lambda module: vars(module)["Session"])
    assert import_module(NAME).VERSION == 2
    assert caplog.messages == [f"Oncekeeper cannot watch {NAME}: KeyError: 'Session'"]
