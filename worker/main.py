"""The main program of a worker process. node/pools/process.py starts it.

It loads the application, tells the node its handlers, serves the node (worker/serving.py), and cleans up.

When it begins, the process that it replaces and all children of that process are gone. It will die with its parent,
the reaper (worker/reaper.py).
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import gc
import inspect
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NoReturn

import msgspec

from oncekeeper import foreign
from oncekeeper.app import App
from oncekeeper.client import Client
from oncekeeper.context import CurrentWorker, workers
from oncekeeper.declarations.hooks import Hook
from oncekeeper.declarations.includes import import_trace
from oncekeeper.declarations.limits import threads_of
from oncekeeper.errors import ApplicationError
from oncekeeper.loading import load_app
from oncekeeper.raised.reading import one_line
from oncekeeper.sql.witness import prepare_marks
from oncekeeper.submits import inherited
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.error_checks import with_error_checks
from oncekeeper.worker.failures import leave, short_trace
from oncekeeper.worker.flask_contexts import in_own_app_context, with_own_app_context
from oncekeeper.worker.forks import watch_forks
from oncekeeper.worker.frames import ProcessRules, Spec, WorkerHello, encode
from oncekeeper.worker.handlers import calls_of_app
from oncekeeper.worker.loops import loop_of_thread, share
from oncekeeper.worker.output import logging_to_node, own_folders, redirect_output
from oncekeeper.worker.results import KeptResults
from oncekeeper.worker.serving import CpuWorker, serve_io
from oncekeeper.worker.setup import (
    as_a_worker,
    call_hook,
    call_stop_hooks,
    call_thread_stop_hooks,
    task_context,
)
from oncekeeper.worker.source_digest import source_digest
from oncekeeper.worker.suspension import suspend
from oncekeeper.worker.work_journal import WorkerJournal

MARKS_S = 5.0
ADMITTED_POLL_S = 0.05
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
NO_APPLICATION = 3  # exit status
CLEAN_UP_S = 5.0  # how long the application's own functions may take at the end


def leave_stopping_to_the_node() -> None:
    """Ignores SIGINT and SIGTERM, which a terminal or a service manager may send to every process of a node.

    The node gets them, too, and lets us finish the running tasks. We do not use SIG_IGN: programs that a
    task starts would inherit it, and the task could not end them by ``terminate()``. In a forked child
    the signals work as usual.
    """
    for number in STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
        signal.siginterrupt(number, False)

    def let_signals_in() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)

    def end_by_signals_again() -> None:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        let_signals_in()

    os.register_at_fork(
        # Block the signals until the child has its own signal handlers. Otherwise it would ignore an early signal.
        before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS),
        after_in_parent=let_signals_in,
        after_in_child=end_by_signals_again,
    )


def die_before_the_node() -> None:
    """Asks the kernel to kill this process rather than the node if the machine runs out of memory (proc(5))."""
    with contextlib.suppress(OSError, ValueError):  # a sandbox without this file
        score = Path("/proc/self/oom_score_adj")
        score.write_text(str(min(1000, int(score.read_text()) + 500)))


def on_breakpoint(*args: object, **options: object) -> None:
    from oncekeeper.worker.debugger import stop_at  # not at the top: pdb is slow to import

    stop_at(sys._getframe(1))


def main(text: str) -> None:
    spec = msgspec.json.decode(text, type=Spec)
    leave_stopping_to_the_node()
    os.set_inheritable(spec.fd, False)
    sock = socket.socket(fileno=spec.fd)
    journal = WorkerJournal(spec.journal)
    die_before_the_node()
    errors = redirect_output()
    workers.append(CurrentWorker(spec.node, spec.kind, spec.is_first))
    if not os.environ.get("PYTHONBREAKPOINT"):
        sys.breakpointhook = on_breakpoint
    inherited.pass_on()  # before the import, because the application may keep a reference to a pool's method
    try:
        if spec.is_remote:
            from oncekeeper.worker.remote_cluster import (
                learn_cluster,  # not at the top: it takes time to import
            )

            learn_cluster()
        with logging_to_node(errors) as when_loaded:
            app = load_deployed(spec.app_ref, spec.app_dir, spec.code_dir)
            when_loaded(own_folders(app, spec.app_ref))
            loop = choose_loop(app, spec)
            # I/O processes load the foreign code of all handlers, because they run all checks. They also start
            # first, so the node does not start if this code cannot be loaded.
            foreign.load(
                handler.function for handler in app.handlers.values() if spec.kind in ("io", handler.kind)
            )
            for hook in app.start_hooks:
                call_hook(hook, loop)
            threads = threads_of(app.threads) if spec.kind == "io" else 0
        refuse_green_threads(app, spec)
        if spec.kind == "io" and spec.has_outbox:  # in the workers that every node has
            prepare_all_marks(app)
        results = KeptResults(Client, app.handlers)
        if spec.kind == "io":
            results.prepare()
        plain = calls_of_app(app, results.writer)
        handlers = {name: with_own_app_context(calls) for name, calls in plain.items()}
    except BaseException as error:  # noqa: BLE001 - tell the node any error of the application's modules, and exit
        sock.sendall(encode(WorkerHello(os.getpid(), (), why_not_loaded(error))))
        os._exit(NO_APPLICATION)
    # Imported objects live until the process ends, so the garbage collector need not look at them again.
    gc.collect()
    gc.freeze()
    infos = tuple(
        msgspec.structs.replace(calls.info, has_outbox=app.outbox is not None) for calls in handlers.values()
    )
    modules = [spec.app_ref.partition(":")[0]]
    modules += (getattr(each.function, "__module__", "") for each in app.handlers.values())
    source = (
        source_digest(spec.app_dir, filter(None, modules)) if spec.is_remote and spec.kind == "io" else ""
    )
    rules = ProcessRules(**app._process_rules)
    sock.sendall(
        encode(
            WorkerHello(os.getpid(), infos, "", threads, app.processes or 0, source, rules, app._application)
        )
    )
    if (outbox := app.outbox) is not None:
        if spec.kind == "io" and spec.has_outbox:  # in the workers that every node has
            serve = partial(outbox.serve, app.client)
            threading.Thread(target=when_admitted, args=(journal, serve), name="outbox", daemon=True).start()
        else:
            spare = threading.Thread(target=lambda: outbox.serve(app.client), name="outbox", daemon=True)
            outbox.spare_movers.append(spare)
    context = task_context()
    # In an I/O worker the loop is shared, so this hands the coroutine to the thread that runs it.
    wait = loop.run_until_complete
    handlers = {
        name: with_error_checks(calls, partial(plain[name].check, wait=wait))
        for name, calls in handlers.items()
    }
    watch_forks(sock)
    with as_a_worker(results):
        hosts[-1].may_wait = journal.may_wait
        if not spec.is_remote:  # a remote worker has no ledger in which to look for the claim
            hosts[-1].suspend = partial(suspend, journal)
        call = in_own_app_context(lambda function: function())
        hosts[-1].in_new_context = lambda function: context.copy().run(call, function)
        hosts[-1].at_thread_stop = lambda: context.copy().run(call_thread_stop_hooks, app.thread_stop_hooks)
        try:
            if spec.kind == "io":
                look_at_outbox = app.outbox.survey if app.outbox else None
                serve_io(loop, sock, handlers, context, journal, spec, app, look_at_outbox)
            else:
                # The node is gone, or a handler has closed our socket: exit.
                with contextlib.suppress(OSError):
                    CpuWorker(sock).serve(handlers, context, journal, spec)
        except BaseException as error:  # noqa: BLE001 - a signal handler of the application raised it between two tasks
            leave(error)
        end(app.stop_hooks, loop)


def when_admitted(journal: WorkerJournal, serve: Callable[[], None]) -> None:
    """Calls ``serve`` at the first lease. Until then the cluster may turn out to be another application's."""
    while not journal.lease[0]:
        time.sleep(ADMITTED_POLL_S)
    serve()


def prepare_all_marks(app: App) -> None:
    """Makes the tables in which ``checks.sql`` records the tasks that took effect, before the node claims a task. A
    database that does not answer delays the start only by MARKS_S."""

    def prepare() -> None:
        for handler in handlers:
            prepare_marks(handler)

    if handlers := [each for each in app.handlers.values() if each.strategy is not None]:
        thread = threading.Thread(target=prepare, name="marks", daemon=True)
        thread.start()
        thread.join(MARKS_S)


def choose_loop(app: App, spec: Spec) -> asyncio.AbstractEventLoop:
    """Returns the event loop for the application's async functions, and sets it for this thread. Call it after the
    import, which may have taken a loop, or chosen another kind of loop."""
    loop = loop_of_thread()
    functions = [*app.start_hooks, *(each.check_function for each in app.handlers.values())]
    functions += (each.function for each in app.handlers.values())
    if loop is not None and spec.kind == "io" and not any(map(inspect.iscoroutinefunction, functions)):
        share(loop, is_served=False)  # only the synchronous handlers use this loop
        loop = None
    loop = loop or asyncio.new_event_loop()
    if spec.kind == "io":
        share(loop, is_served=True)
    asyncio.set_event_loop(loop)
    return loop


def refuse_green_threads(app: App, spec: Spec) -> None:
    """Raises ApplicationError if the application needs threads, and has replaced them by greenlets. Its tasks would
    hang, because the worker's threads wait in calls that let no other greenlet run."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        library = "gevent"
        call = "patch_all"
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        library = "eventlet"
        call = "monkey_patch"
    else:
        return
    on_threads = ("io",) if spec.has_cpu_workers else ("io", "cpu")
    for name, handler in app.handlers.items():
        if handler.on_doubt == "check" or (handler.kind in on_threads and not handler.is_async):
            raise ApplicationError(
                f"{library} has replaced Python's threads, and {name} needs real ones. Call {call}() only in a "
                f"module that workers do not import, or call {call}(thread=False)"
            )


def load_deployed(app_ref: str, app_dir: str, code_dir: str) -> App:
    """Imports the application. ``code_dir``: deployed code, which takes precedence over the code in ``app_dir``;
    "": none."""
    if code_dir:
        sys.path.insert(0, app_dir)
    return load_app(app_ref, code_dir or app_dir or None)


def why_not_loaded(error: BaseException) -> str:
    trace = import_trace(error) if isinstance(error, ApplicationError) else short_trace(error)
    return f"{one_line(error)}\n{trace}".rstrip()


def end(hooks: Sequence[Hook], loop: asyncio.AbstractEventLoop) -> NoReturn:
    """Lets the application clean up, and ends this process, even if the clean-up hangs."""
    watchdog = threading.Timer(CLEAN_UP_S, os._exit, (0,))
    watchdog.daemon = True
    watchdog.start()
    # Use a new loop if a CPU handler has closed the old one.
    call_stop_hooks(hooks, asyncio.new_event_loop() if loop.is_closed() else loop)
    with contextlib.suppress(BaseException):
        atexit._run_exitfuncs()
    with contextlib.suppress(Exception):  # a handler may have closed or replaced stdout
        sys.stdout.flush()
    if hosts[-1].runs is not None:
        hosts[-1].runs.close()  # it may still have reports of steps
    # Do not end by returning: Python would wait for a handler's thread that does not end.
    os._exit(0)
