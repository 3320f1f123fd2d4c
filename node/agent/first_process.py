"""Does the duty of process 1 if a remote worker or a node is the first process of its container."""

from __future__ import annotations

import os
import signal

_AWAITED = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD}


def leave_process_1() -> None:
    """If this is process 1, forks, and returns only in the new process.

    Process 1 becomes the parent of all orphans, which stay zombies until it reaps them. The worker cannot do that
    itself: it would also reap its reapers, and lose their exit codes. So process 1 stays behind. It reaps, passes
    the signals on, and ends as the worker does."""
    if os.getpid() != 1:
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    if not (worker := os.fork()):
        os.setsid()  # otherwise a terminal's Ctrl-C would reach the worker twice, which kills its tasks
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return
    while True:
        if (number := signal.sigwait(_AWAITED)) != signal.SIGCHLD:
            os.kill(worker, number)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == worker:
                code = os.waitstatus_to_exitcode(ended[1])
                os._exit(code if code >= 0 else 128 - code)
