"""Descriptors that stand for a process (pidfd_open(2)). Unlike a pid, they never mean another process.

A Python that was built with the headers of an old Linux, such as that of conda-forge, lacks the pidfd functions,
even if the kernel has the system calls. This module then makes the calls by their numbers.
"""

from __future__ import annotations

import errno
import os
import signal

# The same on all architectures but Alpha and MIPS (include/uapi/asm-generic/unistd.h).
SYS_PIDFD_SEND_SIGNAL = 424
SYS_PIDFD_OPEN = 434


def open_process(pid: int) -> int:
    """Returns a descriptor that is readable when the process has ended. Raises ProcessLookupError if there is no
    such process, or another OSError."""
    try:
        return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else _call(SYS_PIDFD_OPEN, pid, 0)
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EPERM):
            raise
        rule = "Oncekeeper needs Linux 5.3 or newer, and a container must allow this system call"
        raise OSError(error.errno, f"pidfd_open: {error.strerror}: {rule}") from None


def signal_process(process: int, number: int) -> None:
    """Sends a signal to the process of a descriptor. Raises ProcessLookupError if it has been reaped."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(process, number)
    else:
        _call(SYS_PIDFD_SEND_SIGNAL, process, number, 0, 0)


def _call(*arguments: int) -> int:
    import ctypes  # only here: most programs never need it

    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
