"""Keeps clients working when their program forks.

A child must not use what its parent opened. Otherwise both would give the same ids to different tasks, and mix
their requests on the same connections.

SQLite needs more. It notes in the process's memory which locks it holds on a file. A child inherits these notes,
but not the locks. So in the child SQLite believes that it holds the locks, and takes none, on any connection to
that file. When the last node ends, it finds no other user of the file and deletes the WAL, while the child still
writes into it. Therefore each client closes its log before the program forks; parent and child open it again when
they need it.

The log stays open in two cases: when Python does not notice the fork (uWSGI forks in C), and when a signal handler
that interrupted a submit forks. The child then opens no log, and sends its tasks to a node (``may_open_log``).
"""

from __future__ import annotations

import logging  # noqa: F401 - see the end of this file
import os
import threading
from typing import Protocol
from weakref import WeakValueDictionary

from oncekeeper.host.systems import at_fork


class Forked(Protocol):
    """A client, as this module sees it: it is told before and after each fork."""

    def before_fork(self) -> None:
        """Takes the client's lock, and closes its log."""
        ...

    def after_fork_in_parent(self) -> None:
        """Releases the client's lock."""
        ...

    def begin_in_child(self) -> bool:
        """Forgets ids, connections and locks. Returns whether the parent's log was still open."""
        ...


class _Process:
    def __init__(self) -> None:
        self.pid = os.getpid()
        self.may_open_log = True
        self.known: WeakValueDictionary[int, Forked] = WeakValueDictionary()
        self.stopped: list[Forked] = []  # clients that the current fork has told so far
        self.lock = threading.RLock()  # held during a fork, and by code that no fork may interrupt
        self.import_lock = threading.RLock()  # the same for imports. A fork takes it after all other locks
        # By pid. Each child makes a lock of its own, because a thread of the parent may have held an older one.
        self.unseen: dict[int, threading.Lock] = {}


_process = _Process()


def watch(client: Forked) -> None:
    """Tells ``client`` of each fork from now on."""
    check()
    with _process.lock:  # otherwise a client made during a fork could open its log before the fork
        _process.known[id(client)] = client


def may_open_log() -> bool:
    """Whether this process can safely open the SQLite file of a log. False if the parent had it open at the
    fork."""
    return _process.may_open_log


def none_meanwhile() -> threading.RLock:
    """Returns a lock; while a thread holds it, the program does not fork. Take it before any client's lock."""
    return _process.lock


def importing() -> threading.RLock:
    """Like ``none_meanwhile``, for nothing but an import inside a function. The caller may hold any other lock.

    Python locks each module during its import. If another thread forked meanwhile, the child would inherit a locked
    module and wait for it for ever.
    """
    check()
    return _process.import_lock


def check() -> None:
    """Starts afresh if this process is the child of a fork that Python did not notice."""
    if _process.pid != os.getpid():
        with _process.unseen.setdefault(os.getpid(), threading.Lock()):
            if _process.pid != os.getpid():
                _begin_in_child()


def _clients() -> list[Forked]:
    # Not list(known.values()): that raises an error if another thread makes a client at the same time.
    return [client for each in _process.known.valuerefs() if (client := each()) is not None]


def _before() -> None:
    _process.lock.acquire()
    for client in _clients():
        client.before_fork()
        _process.stopped.append(client)
    _process.import_lock.acquire()


def _after_in_parent() -> None:
    while _process.stopped:
        _process.stopped.pop().after_fork_in_parent()
    _process.lock.release()
    _process.import_lock.release()  # last, because an interrupted ``_before`` has not taken it


def _begin_in_child() -> None:
    _process.stopped.clear()
    _process.lock = threading.RLock()
    _process.import_lock = threading.RLock()
    for client in _clients():
        if client.begin_in_child():
            _process.may_open_log = False
    _process.pid = os.getpid()  # last, because other threads pass check() from here on


# The hook that was registered last runs first. Ours must run before that of ``logging``, which takes that module's
# lock: the threads for which ours waits may need it.
at_fork(before=_before, after_in_parent=_after_in_parent, after_in_child=_begin_in_child)
