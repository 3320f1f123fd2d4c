"""Creates, starts, checks, stops and kills the Kafka brokers of one directory.

A broker is a Java process that is also its own controller (KRaft). A few lines of Python start it: they lock the
broker's lock file, write their pid into it, and then exec Java. So the Java process keeps the lock as
long as it lives. Any process can test the lock to find out whether the broker runs, without searching for processes
by name. ``oncekeeper.node.cluster.locks`` does the same for nodes.

A broker that is started with ``attached`` is killed by the kernel when the process that started it ends. Linux
actually does this as soon as the *thread* that started the broker has ended. So each broker is started by a thread
of its own, which waits until the broker has ended.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Self

from oncekeeper.chaos.local_kafka.fetch import NoKafka, find_java, get_jars
from oncekeeper.chaos.local_kafka.layout import (
    CONTROLLER,
    FILE,
    PLAIN,
    BrokerPlan,
    KafkaError,
    KafkaPlan,
    make_plan,
    properties,
    read_plan,
    with_port,
    write_plan,
)
from oncekeeper.chaos.local_kafka.probe import NoBroker, alive_brokers
from oncekeeper.node.cluster.free_ports import port_is_free
from oncekeeper.node.cluster.locks import Locked, hold_lock, is_held, lock_holder, signal_holder

HEAP_MB = {1: 256, 3: 192}  # by the number of brokers
START_S_MAX = 90.0
STOP_S_MAX = 20.0
FORMAT_S_MAX = 90.0
POLL_S = 0.05
STARTS = 3
EXIT_LOCKED = 75
EXIT_ASKED = (0, 143)  # 143: Java's exit code after SIGTERM
SAID_LINES = 12
BECOME = """
import ctypes, fcntl, os, sys, time
lock, parent, *command = sys.argv[1:]
file = os.open(lock, os.O_RDWR | os.O_CREAT, 0o600)
for attempt in range(101):
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        break
    except BlockingIOError:  # a broker's, or for a moment of somebody who asks whether it is held
        if attempt == 100:
            sys.exit(75)
        time.sleep(0.01)
os.ftruncate(file, 0)
os.pwrite(file, b"%d\\n" % os.getpid(), 0)
os.set_inheritable(file, True)
if int(parent):
    ctypes.CDLL(None).prctl(1, 9, 0, 0, 0)  # PR_SET_PDEATHSIG, SIGKILL
    if os.getppid() != int(parent):
        sys.exit(1)
os.execv(command[0], command)
"""


class BrokerEnded(KafkaError):
    """The broker ended before it was ready."""


class Broker:
    def __init__(self, directory: Path, number: int, plan: Callable[[], KafkaPlan]) -> None:
        self.number = number
        self.dir = directory / f"b{number}"
        self.lock = self.dir / "broker.lock"
        self.log = self.dir / "broker.log"
        self.data = self.dir / "data"
        self._plan = plan
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def plan(self) -> BrokerPlan:
        return self._plan().brokers[self.number]

    @property
    def up(self) -> bool:
        """Whether the broker's process lives. The broker may not answer yet, even if its process lives."""
        return is_held(self.lock)

    @property
    def pid(self) -> int:
        """The broker's pid; 0 if it does not run."""
        return lock_holder(self.lock)

    @property
    def exit_code(self) -> int | None:
        """The exit code, if this process started the broker and the broker has ended."""
        return None if self._process is None else self._process.poll()

    def port(self, listener: str = PLAIN) -> int:
        return self.plan.ports[listener]

    def alive(self) -> set[int]:
        """Returns the brokers that this one knows to be alive; empty if it does not answer."""
        try:
            return alive_brokers(self.plan.ports[PLAIN])
        except NoBroker:
            return set()

    # --- start ---

    def start(self, *, attached: bool = True, wait: bool = True, timeout_s: float = START_S_MAX) -> None:
        """Starts the broker. ``wait``: waits until the broker answers and lists itself as alive. Raises
        KafkaError."""
        if self.up:
            raise Locked(
                f"broker {self.number} is running already as process {self.pid} (it holds {self.lock})"
            )
        java, jars = self.java_and_jars()
        for name, port in self.plan.ports.items():
            if not port_is_free(port, udp=False):
                raise KafkaError(
                    f"port {port} (listener {name} of broker {self.number}) is taken by another process: "
                    "stop that, or choose another port: --port PORT"
                )
        format_brokers([self])
        self.write_properties()
        self._spawn(_kafka(java, jars, HEAP_MB[len(self._plan().brokers)], self._properties), attached)
        if wait:
            self.wait_ready({self.number}, timeout_s)

    def java_and_jars(self) -> tuple[str, Path]:
        return _java_and_jars(self._plan().version)

    def write_properties(self) -> None:
        self.dir.mkdir(parents=True, exist_ok=True)
        file = os.open(self._properties, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with open(file, "w", encoding="ascii") as out:
            out.write(properties(self._plan(), self.number, self.data))

    def format_arguments(self) -> list[str]:
        """Returns the arguments for Kafka's storage tool: the cluster's id, and its first controllers."""
        plan = self._plan()
        first = [
            f"{number}@127.0.0.1:{each.ports[CONTROLLER]}:{each.directory_id}"
            for number, each in plan.brokers.items()
        ]
        return ["-t", plan.cluster_id, "-c", str(self._properties), "--initial-controllers", ",".join(first)]

    @property
    def _properties(self) -> Path:
        return self.dir / "server.properties"

    def _spawn(self, command: list[str], attached: bool) -> None:
        parent = os.getpid() if attached else 0
        command = [sys.executable, "-I", "-S", "-c", BECOME, str(self.lock), str(parent), *command]
        started = threading.Event()
        failed: list[OSError] = []

        def stand_by() -> None:
            try:
                # Write the output to a file. Nobody may be there to read a pipe, and then the broker would block.
                with self.log.open("ab") as out:
                    self._process = subprocess.Popen(
                        command,
                        cwd=self.dir,
                        stdin=subprocess.DEVNULL,
                        stdout=out,
                        stderr=out,
                        start_new_session=True,  # so that Ctrl-C at the terminal does not reach it
                    )
            except OSError as error:
                failed.append(error)
                return
            finally:
                started.set()
            self._process.wait()

        threading.Thread(target=stand_by, name=f"kafka-broker-{self.number}", daemon=True).start()
        started.wait()
        if failed:
            raise KafkaError(f"broker {self.number} cannot be started: {failed[0]}")

    def wait_ready(self, brokers: Iterable[int], timeout_s: float = START_S_MAX) -> None:
        """Waits until the broker answers and knows that these brokers are alive. Raises BrokerEnded or
        KafkaError."""
        wanted = set(brokers)
        deadline = time.monotonic() + timeout_s
        while True:
            # First check whether the process has ended. Another program may answer at its port.
            if self.exit_code == EXIT_LOCKED:
                raise Locked(f"broker {self.number} is running already as process {self.pid}")
            if self.exit_code is not None:
                raise BrokerEnded(
                    f"broker {self.number} ended with {self.exit_code}. It said:\n{self.said()}"
                )
            found = self.alive()
            if wanted <= found:
                return
            if time.monotonic() > deadline:
                knows = f"knows of {sorted(found)} only" if found else "does not answer"
                raise KafkaError(f"broker {self.number} {knows} after {timeout_s:g} s; see {self.log}")
            time.sleep(POLL_S)

    def said(self) -> str:
        """Returns the end of the broker's log, without stack traces."""
        try:
            text = self.log.read_bytes()[-20_000:].decode("utf-8", "replace")
        except OSError:
            return "  (nothing)"
        lines = [
            line for line in text.splitlines() if line.strip() and not re.match(r"\s+at |\s+\.\.\. ", line)
        ]
        return "\n".join("  " + line[:300] for line in lines[-SAID_LINES:]) or "  (nothing)"

    # --- end ---

    def kill(self) -> None:
        """Kills the broker with SIGKILL, and waits until it has ended."""
        self.signal(signal.SIGKILL)
        if not self.wait_gone(STOP_S_MAX):
            raise KafkaError(f"broker {self.number} is still there after SIGKILL (a hung disk?)")

    def abandon(self) -> None:
        """Kills the broker if this process has started it."""
        if self._process is not None and self._process.poll() is None:
            self.kill()

    def stop(self, timeout_s: float = STOP_S_MAX) -> bool:
        """Asks the broker to shut down, and kills it if that takes too long. Returns whether it ended by itself."""
        self.signal(signal.SIGTERM)
        if self.wait_gone(timeout_s):
            return True
        self.kill()
        return False

    def signal(self, number: signal.Signals) -> None:
        """Sends a signal, such as SIGSTOP or SIGCONT. Does nothing if the broker does not run."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(number)
        else:
            signal_holder(self.lock, number)

    def wait_gone(self, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        while self.up or (self._process is not None and self._process.poll() is None):
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_S)
        return True


class Kafka:
    """The one or three brokers of a directory."""

    def __init__(self, directory: Path, plan: KafkaPlan) -> None:
        self.dir = directory.absolute()
        self.plan = plan
        self.brokers = {number: Broker(self.dir, number, lambda: self.plan) for number in plan.brokers}

    @classmethod
    def create(
        cls,
        directory: Path,
        *,
        brokers: int = 1,
        port: int = 0,
        listeners: Mapping[str, str] | None = None,
        settings: Mapping[str, str] | None = None,
        version: str = "",
    ) -> Self:
        """Creates the directory. ``port`` 0 means free ports. ``listeners``: the names and protocols of additional
        listeners. ``settings`` are added to the brokers' settings. ``version``: Kafka's version; by default the one
        that ``get_jars`` finds. Raises KafkaError."""
        if directory.exists() and not directory.is_dir():
            raise KafkaError(f"{directory}: is a file; name a directory")
        if directory.exists() and any(directory.iterdir()):
            raise KafkaError(f"{directory}: is not empty and holds no {FILE}; name a new or empty directory")
        if "," in str(directory.absolute()):
            raise KafkaError(
                f"{directory}: Kafka takes the comma for the end of a path; name another directory"
            )
        plan = make_plan(brokers, port, listeners or {}, settings or {}, version)
        _java_and_jars(version)  # raises if Kafka or Java is missing, before anything is written
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise KafkaError(f"{directory}: cannot be made: {error.strerror}") from error
        write_plan(directory, plan)
        return cls(directory, plan)

    @classmethod
    def open(cls, directory: Path) -> Self:
        return cls(directory, read_plan(directory))

    def set_port(self, port: int) -> None:
        """Changes the port for clients of PLAIN, from the next start on."""
        self.plan = with_port(self.plan, port)
        write_plan(self.dir, self.plan)

    def bootstrap(self, listener: str = PLAIN) -> str:
        """Returns ``bootstrap.servers`` for a client of this listener."""
        return ",".join(f"127.0.0.1:{each.port(listener)}" for each in self.brokers.values())

    @property
    def running(self) -> list[Broker]:
        return [each for each in self.brokers.values() if each.up]

    def start(self, *, attached: bool = True, timeout_s: float = START_S_MAX) -> None:
        """Starts all brokers that do not run, and waits until each knows all others. If that fails, kills the
        brokers that this call started."""
        with hold_lock(self.dir / "starting.lock", f"another start of the brokers of {self.dir}"):
            down = [each for each in self.brokers.values() if not each.up]
            deadline = time.monotonic() + timeout_s
            try:
                format_brokers(down)
                for each in down:
                    each.start(attached=attached, wait=False)
                for each in self.brokers.values():
                    each.wait_ready(self.brokers, max(1.0, deadline - time.monotonic()))
            except BaseException:
                # Do not leave a part of the cluster running. The error that is raised is the one from starting.
                for each in down:
                    with contextlib.suppress(KafkaError):
                        each.abandon()
                raise

    def stop(self, timeout_s: float = STOP_S_MAX) -> list[int]:
        """Stops all brokers, one after the other. Returns the numbers of those that had to be killed."""
        killed = []
        for position, each in enumerate(self.brokers.values()):
            if not each.up:
                continue
            # A broker that shuts down first asks the controllers. If there is no majority of them left, it waits
            # for minutes. So in that case kill the broker at once. Nothing is lost, because the kernel has what the
            # broker has written.
            left = len(self.brokers) - position
            if left > len(self.brokers) // 2:
                if not each.stop(timeout_s):
                    killed.append(each.number)
            else:
                each.kill()
        return killed

    def kill(self) -> None:
        """Kills all brokers at the same time, as in a power cut."""
        for each in self.brokers.values():
            each.signal(signal.SIGKILL)
        for each in self.brokers.values():
            each.kill()


def started(directory: Path, **options: Any) -> Kafka:
    """Creates brokers in a new directory below this one, and starts them on free ports. The brokers end when this
    process ends, unless they are stopped earlier. ``options`` are those of ``Kafka.create``."""
    for left in reversed(range(STARTS)):
        kafka = Kafka.create(directory / f"kafka{STARTS - 1 - left or ''}", **options)
        try:
            kafka.start()
        except BrokerEnded as error:
            # Another program may have taken the free port before Java could use it. Try again with other ports.
            if not left or "already in use" not in str(error):
                raise
        else:
            return kafka
    raise AssertionError("the last try returns or raises")


# --- Java -----------------------------------------------------------------------------------------


def _java_and_jars(version: str) -> tuple[str, Path]:
    try:
        return find_java(), get_jars(lambda text: print(text, file=sys.stderr, flush=True), version)
    except NoKafka as error:
        raise KafkaError(str(error)) from error


def _kafka(java: str, jars: Path, heap_mb: int, config: Path) -> list[str]:
    return [
        java,
        f"-Xmx{heap_mb}m",
        "-XX:+UseSerialGC",
        "-XX:+ExitOnOutOfMemoryError",  # a broker that has ended is easier to notice than one that works badly
        "-Djava.awt.headless=true",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        "-Dorg.slf4j.simpleLogger.showDateTime=true",
        "-Dorg.slf4j.simpleLogger.dateTimeFormat=HH:mm:ss.SSS",
        "-cp",
        f"{jars}/*",
        "kafka.Kafka",
        str(config),
    ]


def format_brokers(brokers: Iterable[Broker]) -> None:
    """Formats data directories that are still empty, which each broker needs once. Raises KafkaError."""
    new = [each for each in brokers if not (each.data / "meta.properties").exists()]
    if not new:
        return
    java, jars = new[0].java_and_jars()
    running = []
    for each in new:
        each.write_properties()
        running.append(subprocess.Popen(
            [java, "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1",
             "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", f"{jars}/*",
             "kafka.tools.StorageTool", "format", "--ignore-formatted", *each.format_arguments()],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        ))  # fmt: skip
    for each, process in zip(new, running, strict=True):
        try:
            said, _ = process.communicate(timeout=FORMAT_S_MAX)
        except subprocess.TimeoutExpired:
            for late in running:
                late.kill()
            raise KafkaError(f"broker {each.number} cannot be formatted within {FORMAT_S_MAX:g} s") from None
        if process.returncode:
            raise KafkaError(f"broker {each.number} cannot be formatted: {said.strip()[-2000:]}")
