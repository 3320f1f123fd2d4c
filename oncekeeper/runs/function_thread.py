"""Lets a plain function stand still in the middle, and go on later. It has a thread for that, but the thread runs
only while its caller waits. So the two need no other lock."""

from __future__ import annotations

import ctypes
import sys
import threading
from collections.abc import Callable
from contextvars import Context
from types import FrameType
from typing import Final, NoReturn

STUCK_S: Final = 10
"""How long a function may run without progress."""
_RAISES_MAX: Final = 100
_NOT_THEIRS: Final = ("oncekeeper.runs.", "oncekeeper.workflows", "asyncio.", "threading")
_DEBUGGERS: Final = ("bdb", "pdb", "pydevd", "_pydevd_bundle")


class Abandoned(BaseException):
    """Unwinds a function that is not needed any more. Its run goes on elsewhere, or later."""


class _RaisingTracer:
    """Raises Abandoned at each further line of a frame, so also in the ``except`` that has caught the last one."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self._has_raised = False

    def arm(self) -> None:
        sys.settrace(lambda *_: None)
        self._frame.f_trace = self

    def __call__(self, _frame: FrameType, event: str, _value: object) -> _RaisingTracer | None:
        if event == "return":
            self._frame.f_trace = None
            return None
        if event == "line":
            self._has_raised = True
            # The traceback must not keep this tracer alive.
            del self
            raise Abandoned
        return self

    def __del__(self) -> None:
        """Python stops tracing when a tracer raises, and then drops that tracer."""
        if self._has_raised:
            _RaisingTracer(self._frame).arm()


class FunctionThread:
    def __init__(self, function: Callable[[], None]) -> None:
        self.is_abandoned = False
        self._function = function
        self._thread: threading.Thread | None = None
        self._raises = 0
        self._has_ended = False
        self._may_go = threading.Lock()
        self._has_paused = threading.Lock()
        self._may_go.acquire()
        self._has_paused.acquire()

    # --- the caller ---------------------------------------------------------------------------------------------

    def go_on(self, progress: Callable[[], object]) -> bool:
        """Lets the function run until it pauses or ends. Returns False if ``progress`` has stayed the same for
        STUCK_S. The function is then interrupted at any line, and is abandoned."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="oncekeeper-workflow", daemon=True)
            Context().run(self._thread.start)  # it must inherit nothing of a task
        else:
            self._may_go.release()
        # Count the waits, and not the time, because the whole process may have been suspended.
        waits = 0
        last = progress()
        while not self._has_paused.acquire(timeout=1):
            waits, last = (waits + 1, last) if (now := progress()) == last else (0, now)
            if waits >= STUCK_S and not self._is_in_debugger():
                self.is_abandoned = True
                thread = ctypes.c_ulong(self._thread.ident or 0)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(Abandoned))
                return False
        return True

    def _is_in_debugger(self) -> bool:
        assert self._thread is not None
        frame = sys._current_frames().get(self._thread.ident or 0)
        while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] not in _DEBUGGERS:
            frame = frame.f_back
        return frame is not None

    def abandon(self) -> None:
        """Lets a paused function unwind. Does not wait for that."""
        if not self.is_abandoned:
            self.is_abandoned = True
            if self._thread is not None and not self._has_ended:
                self._may_go.release()

    # --- the function -------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._function()
        except Abandoned:
            pass
        finally:
            self._has_ended = True
            if self._has_paused.locked():
                self._has_paused.release()

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    def pause(self) -> None:
        self._has_paused.release()
        self._may_go.acquire()
        if self.is_abandoned:
            self.unwind()

    def unwind(self) -> NoReturn:
        """Ends the function from within."""
        self.is_abandoned = True
        self._raises += 1
        if self._raises > _RAISES_MAX:  # it catches everything in a loop
            frame: FrameType | None = sys._getframe()
            while frame is not None:
                if not frame.f_globals.get("__name__", "").startswith(_NOT_THEIRS):
                    _RaisingTracer(frame).arm()
                frame = frame.f_back
        if self._raises > 2 * _RAISES_MAX:  # this Python cannot end it, so it must sleep for ever instead
            if self._has_paused.locked():
                self._has_paused.release()
            threading.Event().wait()
        raise Abandoned
