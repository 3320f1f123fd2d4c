"""Starts Python programs as forks of a process that has imported Celery. The imports are most of a case's cost.

As a program it is that process: ``SOCKET POOL``. It ends with its input. For each connection it reads a request,
and answers with the pid of the program, and later with its exit code.
"""

import _socket
import gc
import json
import os
import runpy
import signal
import sys
from contextlib import suppress
from importlib import import_module
from posix import fork, waitpid  # green pools replace those of ``os``
from select import select

PRELOADED = """
    celery.bin.celery celery.apps.worker celery.worker.consumer celery.worker.components celery.worker.strategy
    celery.worker.autoscale celery.app.amqp celery.app.control celery.app.events celery.app.log celery.app.builtins
    celery.backends.redis celery.backends.database celery.concurrency.prefork celery.fixups.django
    kombu.transport.redis sqlalchemy.dialects.sqlite psycopg
    oncekeeper.celery.transport oncekeeper.worker.celery.steps oncekeeper.diskless.client
    oncekeeper.log.postgresql.plugin oncekeeper.log.embedded.plugin
"""


class Fork:
    """``python -m WORDS`` in a process group of its own. It appends what it prints to the file ``output``."""

    def __init__(self, server, words, folder, env, output):
        self._link = _socket.socket(_socket.AF_UNIX)
        self._link.connect(str(server))
        self._link.sendall(json.dumps([words, str(folder), env, output]).encode() + b"\n")
        self.pid = int(_line_from(self._link))
        self._exit_code = None

    def poll(self, wait_s=0.0):
        if self._exit_code is None and select([self._link], [], [], wait_s)[0]:
            self._exit_code = int(_line_from(self._link))
            self._link.close()
        return self._exit_code

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)


def _line_from(link):
    line = b""
    while (byte := link.recv(1)) not in (b"", b"\n"):
        line += byte
    return line


def _serve(path, pool):
    """Returns only in a fork, with its request."""
    listener = _socket.socket(_socket.AF_UNIX)
    listener.bind(path)
    listener.listen()
    import_module("celery").maybe_patch_concurrency(["celery", "-P", pool])
    for name in PRELOADED.split():
        import_module(name)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print(import_module("celery").__version__, flush=True)
    while sys.stdin not in select([listener, sys.stdin], [], [])[0]:
        link = _socket.socket(fileno=listener._accept()[0])
        if not fork():
            listener.close()
            return _start_and_report(link)
        link.close()
    sys.exit()


def _start_and_report(link):
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request = json.loads(_line_from(link))
    if not (pid := fork()):
        link.close()
        return request
    with suppress(OSError):
        link.sendall(b"%d\n" % pid)
        link.sendall(b"%d\n" % os.waitstatus_to_exitcode(waitpid(pid, 0)[1]))
    os._exit(0)


def _become(pool, words, folder, env, output):
    os.setpgid(0, 0)
    os.chdir(folder)
    os.environ.update(env)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(os.open(output, os.O_WRONLY | os.O_APPEND | os.O_CREAT), 1)
    os.dup2(1, 2)
    # Otherwise all forks would share one epoll.
    if pool == "eventlet":
        import_module("eventlet.hubs").use_hub()
    elif pool == "gevent":
        import_module("gevent").reinit()
    sys.argv = words
    runpy.run_module(words[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _become(sys.argv[2], *_serve(*sys.argv[1:]))
