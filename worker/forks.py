"""Ends a handler's forked child as soon as the handler returns or raises in it, just as a script would end.

Otherwise the child would go on as a second worker, with its copy of the worker's queue,
and other tasks would take effect a second time.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.util import register_after_fork
from types import FrameType
from typing import Any, NoReturn

forked: list[int] = []
"""Empty in a worker. In a process that a handler has forked, it holds that process's pid. It is a list, so that
the CPU worker's loop can keep a local reference to it."""


def watch_forks(sock: socket.socket) -> None:
    """From now on, a forked child records its pid in ``forked``, and closes its copy of the worker's socket."""
    fd = sock.fileno()

    def after_in_child() -> None:
        if forked:
            return  # a child of a child, where this descriptor may be another file by now
        forked.append(os.getpid())
        # The node notices the worker's end by the end of the socket, so the child must not keep the socket open.
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, fd, inheritable=False)
        os.close(null)

    os.register_at_fork(after_in_child=after_in_child)


def end_child(error: BaseException | None = None) -> NoReturn:
    """Ends a forked child whose handler has returned, or raised ``error``. The exit status is that of a script."""
    status = 1
    try:
        if error is None:
            status = 0
        elif isinstance(error, SystemExit) and (error.code is None or isinstance(error.code, int)):
            status = error.code or 0
        else:
            traceback.print_exception(error)
        sys.stdout.flush()
    finally:
        os._exit(status & 0xFF)  # in ``finally``, because the handler may have closed or replaced its output


def call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Calls a function that may fork. If it returns or raises in a forked child, the child ends here."""
    try:
        value = function(*args, **kwargs)
    except BaseException as error:
        if forked:
            end_child(error)
        raise
    if forked:
        end_child()
    return value


class Threads(ThreadPoolExecutor):
    """The threads of asyncio.to_thread, which all handlers of an I/O worker share."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return super().submit(call, function, *args, **kwargs)


def end_children_of_steps() -> None:
    """Ends a child that was forked on the event loop's thread before the loop does its next step there.

    Call it on the event loop. No code of ours runs between two steps of the loop. So the child sets a profile
    function: the next call that the loop's own frames make is the next step, and there the child ends.
    """
    loop_depth = len(_stack()) - 1
    thread = threading.get_ident()

    def after_in_child() -> None:
        if threading.get_ident() != thread:
            return
        of_the_loop = frozenset(_stack()[-loop_depth:])

        def watch(frame: FrameType, event: str, _: object) -> None:
            if event == "call" and frame.f_back in of_the_loop:
                end_child()

        sys.setprofile(watch)

    os.register_at_fork(after_in_child=after_in_child)
    # A child of multiprocessing ends by itself, and the profile function would make it slow.
    register_after_fork(end_children_of_steps, lambda _: sys.setprofile(None))


def _stack() -> list[FrameType]:
    """Returns the frames of the caller's stack, the outermost last."""
    frames = []
    frame = sys._getframe().f_back
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames
