"""Calls a function as soon as the application has imported a module, without importing that module itself.

A task may import a library only in its own code. To import it in advance would cost each worker process time and
memory, even if no task uses it.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Listener = Callable[[ModuleType], object]

_log = logging.getLogger("oncekeeper.celery")


def when_imported(name: str, listener: Listener) -> None:
    """Calls ``listener`` with the module: now if it is imported, or else before its import returns. It may be
    called more than once. Its errors are only logged."""
    if sys.modules.get(name) is None:
        sys.meta_path.insert(0, _Finder(name, listener))
    else:
        _tell(listener, name, import_module(name))  # that waits if another thread is still importing it


def _tell(listener: Listener, name: str, module: ModuleType) -> None:
    try:
        listener(module)
    except Exception as error:  # noqa: BLE001 - the application must work also with a stub or an unknown version
        _log.warning("Oncekeeper cannot watch %s: %s: %s", name, type(error).__name__, error)


class _Finder:
    """Python asks it for each new module. It lets the other finders find ours, and wraps their loader."""

    def __init__(self, name: str, listener: Listener) -> None:
        self._name = name
        self._listener = listener
        self._is_asking = False
        """Whether we are asking the other finders, which may ask us in turn. Python holds its import lock then."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._name or self._is_asking:
            return None
        # Python has asked the finders before this one already.
        later = [
            each for each in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(each, "find_spec")
        ]
        self._is_asking = True
        try:
            spec = next(filter(None, (each.find_spec(name, path, target) for each in later)), None)
        finally:
            self._is_asking = False
        if spec is not None and spec.loader is not None:
            spec.loader = _Loader(spec.loader, partial(_tell, self._listener, name))
        return spec


class _Loader(Loader):
    """Lets the real loader run the module's code, and then calls the listener."""

    def __init__(self, real: Loader, listener: Listener) -> None:
        self._real = real
        self._listener = listener

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._real.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        # Tools such as pkg_resources choose by the class of a module's loader, so the module gets the real one.
        module.__loader__ = self._real  # type: ignore[assignment]
        if module.__spec__ is not None:
            module.__spec__.loader = self._real
        self._real.exec_module(module)
        self._listener(module)
