"""Finds the places at which a handler's process may die, by tracing a run of the handler.

Python tells a tracer about each line before it runs, and about each call of a C function, before and after it. A
*place* is a line of the user's own code, or such a call, also deep inside of libraries. Calls of C functions
matter, because only they can change anything outside of the process. Functions that are known to change nothing
there are left out.

Each place names a line of the user's own code, so that people can find it. If a library has two effects during one
such line, the C calls are places between these effects.
"""

from __future__ import annotations

import io
import linecache
import os
import sys
import sysconfig
import threading
from collections.abc import Callable, Collection, Sequence
from types import FrameType, ModuleType
from typing import Any

import msgspec

import oncekeeper

# The C functions of these modules only change the memory of the process.
_MODULES = (
    "_abc _asyncio _ast _bisect _blake2 _codecs _collections _contextvars _datetime _decimal _functools _hashlib "
    "_heapq _imp _json _locale _md5 _operator _queue _random _sha1 _sha2 _sha256 _sha512 _signal _sre _stat "
    "_string _struct _thread _tokenize _typing _uuid _warnings _weakref atexit binascii builtins cmath collections "
    "contextvars datetime decimal errno functools greenlet itertools math operator re select sys time types "
    "unicodedata weakref zlib"
)
# Functions of other modules that only read something, or only change the process itself.
_FUNCTIONS = (
    "__dir__ __enter__ __format__ __init_subclass__ __new__ __reduce__ __reduce_ex__ __sizeof__ __subclasshook__ "
    "access cpu_count cursor decode dumps encode fileno fspath fstat get_inheritable get_terminal_size getaddrinfo "
    "getcwd getegid geteuid getgid getpeername getpid getppid getsockname getsockopt gettimeout getuid isatty "
    "listdir loads lstat peek pipe pipe2 read readable readall readinto readline readlines readlink "
    "register_at_fork scandir seekable set_blocking set_inheritable setblocking setsockopt settimeout stat "
    "strerror urandom waitstatus_to_exitcode writable"
)
HARMLESS_MODULES = frozenset(_MODULES.split())
HARMLESS = frozenset(_FUNCTIONS.split())
_IN_MEMORY = (io.StringIO, io.BytesIO, dict, list, set, frozenset, tuple, str, bytes, bytearray, int, float)
_LIBRARIES = ("site-packages", "dist-packages")
_STANDARD = tuple(
    {sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib"), os.path.dirname(os.__file__)}
)
_OURS = os.path.dirname(oncekeeper.__file__)


class Place(msgspec.Struct, frozen=True):
    """A place. ``file`` and ``line`` are always in the user's own code, even if ``call`` was made by a library."""

    kind: str
    """"start" (before the first line), "line" (before this line), "before" (a call), "call" (after it) or "end"."""
    file: str = ""
    line: int = 0
    call: str = ""

    @property
    def source(self) -> str:
        return linecache.getline(self.file, self.line).strip() if self.file else ""


START = Place("start")
END = Place("end")


class OwnCode:
    """Tells for each file whether its lines are places. The lines of all files are places, except in libraries that
    ``files`` does not list.

    A folder in ``files`` means all files below it.
    """

    def __init__(self, files: Collection[str]) -> None:
        self.libraries: set[str] = set()
        """The packages that ran, but whose lines are not places (without the standard library)."""
        self._files = tuple(os.path.abspath(file) for file in files)
        self._known: dict[str, bool] = {}

    def __call__(self, file: str) -> bool:
        known = self._known.get(file)
        if known is None:
            known = self._known[file] = not file.startswith("<") and self._is_own(os.path.abspath(file))
        return known

    def _is_own(self, path: str) -> bool:
        if _is_below(path, self._files):
            return True
        if _is_below(path, (_OURS,)):
            return False
        parts = path.split(os.sep)
        for folder in _LIBRARIES:
            if folder in parts[:-1]:
                self.libraries.add(parts[parts.index(folder) + 1].removesuffix(".py"))
                return False
        return not _is_below(path, _STANDARD)


def _is_below(path: str, folders: Collection[str]) -> bool:
    return any(path == folder or path.startswith(folder + os.sep) for folder in folders)


class Walk:
    """Runs a function, and calls ``on_place`` at each place before the function continues.

    ``threads``: also trace threads that the function starts. They stay traced until the process ends.
    ``calls``: whether calls of C functions are places, too. To look for them takes most of the time.
    """

    def __init__(
        self,
        is_own: Callable[[str], bool],
        on_place: Callable[[Place], None],
        *,
        threads: bool = False,
        calls: bool = True,
    ) -> None:
        self._is_own = is_own
        self._on_place = on_place
        self._threads = threads
        self._calls = calls
        self._outside: FrameType | None = None
        self._last = START

    def run[T](self, function: Callable[[], T]) -> T:
        before = sys.gettrace(), sys.getprofile()  # there may be a debugger, or a tool that measures coverage
        self._outside = sys._getframe()
        if self._threads:
            threading.setprofile(self._profile)
            threading.settrace(self._trace)
        if self._calls:
            sys.setprofile(self._profile)
        sys.settrace(self._trace)
        try:
            return function()
        finally:
            sys.settrace(before[0])
            sys.setprofile(before[1])
            self._outside = None

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        return self._trace_line if self._is_own(frame.f_code.co_filename) else None

    def _trace_line(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line":
            self._last = Place("line", frame.f_code.co_filename, frame.f_lineno)
            self._on_place(self._last)
        return self._trace_line

    def _profile(self, frame: FrameType, event: str, argument: Any) -> None:
        if not event.startswith("c_") or _is_harmless(argument):
            return
        own: FrameType | None = frame
        while own is not None and own is not self._outside and not self._is_own(own.f_code.co_filename):
            own = own.f_back
        if own is None or own is self._outside:
            # After the handler's last line, an event loop, a thread or a check strategy may still run. Use the last
            # known line for their calls.
            file = self._last.file
            line = self._last.line
        else:
            file = own.f_code.co_filename
            line = own.f_lineno
        if file:
            self._on_place(Place("before" if event == "c_call" else "call", file, line, argument.__name__))


def _is_harmless(function: Any) -> bool:
    if function.__name__ in HARMLESS:
        return True
    owner = function.__self__
    if owner is None or isinstance(owner, ModuleType):
        return function.__module__ in HARMLESS_MODULES
    if isinstance(owner, _IN_MEMORY) or owner is sys.stdout or owner is sys.stderr:
        return True
    return (owner if isinstance(owner, type) else type(owner)).__module__ in HARMLESS_MODULES


def some_of(places: Sequence[Place], most: int) -> list[int]:
    """Returns the numbers of the places to try first: all lines. If there are more than ``most``, returns the first
    and the last run of each line, and some runs in between.

    The first and the last place of the run are always included. Calls of C functions are only tried later, between
    lines with different results.
    """
    numbers = [number for number, place in enumerate(places) if not place.call]
    if len(numbers) <= most:
        return numbers
    first: dict[Place, int] = {}
    last: dict[Place, int] = {}
    for number in numbers:
        first.setdefault(places[number], number)
        last[places[number]] = number
    chosen = sorted({*first.values(), *last.values()})
    if len(chosen) > most:
        chosen = [chosen[at * (len(chosen) - 1) // max(1, most - 1)] for at in range(most)]
    rest = sorted(set(numbers) - set(chosen))
    room = most - len(chosen)
    return sorted(chosen + [rest[at * len(rest) // room] for at in range(room)])
