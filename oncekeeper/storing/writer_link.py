"""A program's connection to the shared writer of its machine (node/writer/).

A program that submits alone is quickest if it writes to the log by itself. So it connects only when it has
*company*: other programs or threads that submit at the same time. It keeps writing by itself until the writer has
greeted it, and does so again when the company is gone.
"""

from __future__ import annotations

import _socket
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import msgspec

from oncekeeper.log.group_commit import Batches
from oncekeeper.storing import writer_protocol as protocol
from oncekeeper.storing.writer_protocol import MAYBE_STORED, NOT_STORED

ANSWER_S: Final = 2.0
"""After this long without an answer, the program stores the same tasks by itself."""
PAUSE_S: Final = 1.0
"""The pause between two tries to connect."""
ALONE_MAX: Final = 100
"""After this many requests during which nobody else has submitted, the program writes by itself again."""
_ANSWER_BYTES: Final = 4096


class WriterLink:
    """Only one thread at a time may use it."""

    def __init__(self, directory: Path, cluster_id: str) -> None:
        self._directory = directory
        self._cluster_id = cluster_id
        # Not ``socket.socket``: gevent replaces that with a socket that only its creating thread may use.
        self._socket: _socket.socket | None = None
        self._asking: _socket.socket | None = None  # the socket of the last request
        self._is_greeted = False
        self._alone = ALONE_MAX
        self._connect_at = 0.0

    @property
    def is_ready(self) -> bool:
        """Whether submits should go to the writer now. Never waits."""
        if self._socket is None or self._alone >= ALONE_MAX:
            return False
        return self._is_greeted or self._take_greeting(self._socket)

    def want(self) -> None:
        """Notes that others submit, too. Connects, if a node of this machine listens. Never waits."""
        self._alone = 0
        if self._socket is not None or time.monotonic() < self._connect_at:
            return
        self._is_greeted = False
        self._connect_at = time.monotonic() + PAUSE_S
        with suppress(OSError), ExitStack() as failing:
            connection = _socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            failing.callback(connection.close)
            connection.setblocking(False)
            connection.connect(protocol.address_of(self._directory, self._cluster_id))
            if protocol.is_trusted(connection, self._directory):
                failing.pop_all()
                # Keep the socket only after the check, so that an interrupt cannot leave an unchecked one.
                self._socket = connection

    def _take_greeting(self, connection: _socket.socket) -> bool:
        try:
            self._is_greeted = connection.recv(_ANSWER_BYTES) == protocol.GREETING
        except BlockingIOError:
            return False  # the writer is still starting
        except OSError:
            pass
        if self._is_greeted:
            connection.settimeout(ANSWER_S)
        else:
            self.close()
        return self._is_greeted

    def store(self, submits: Sequence[Batches]) -> list[int | None]:
        """Hands submits to the writer, and returns ``WriterAnswer.known``. Call it only if ``is_ready``."""
        try:
            request = protocol.encode(submits)
        except TypeError, ValueError, OverflowError:  # the log will name the field
            return [NOT_STORED] * len(submits)
        if len(request) > protocol.PACKET_BYTES_MAX or self._socket is None:
            return [NOT_STORED] * len(submits)
        # We keep the socket only if the answer comes. Otherwise, after Ctrl-C, the next request would get this
        # answer.
        connection = self._asking = self._socket
        self._socket = None
        outcome = NOT_STORED
        try:
            connection.send(request, _socket.MSG_NOSIGNAL)
            outcome = MAYBE_STORED
            answer = protocol.decode_answer(connection.recv(_ANSWER_BYTES))
        except BaseException as error:
            connection.close()
            self._connect_at = time.monotonic() + PAUSE_S
            if not isinstance(error, OSError | msgspec.DecodeError) or _is_of_signal_handler(error):
                raise
            return [outcome] * len(submits)
        self._socket = connection
        self._is_greeted = True
        self._alone = 0 if answer.has_company or len(submits) > 1 else self._alone + 1
        return answer.known

    def close(self) -> None:
        sockets = (self._socket, self._asking)
        self._socket = None
        self._asking = None
        for each in sockets:
            if each is not None:
                each.close()
        self._connect_at = time.monotonic() + PAUSE_S


def _is_of_signal_handler(error: BaseException) -> bool:
    """Whether a signal handler raised the error, such as a TimeoutError on SIGALRM. The socket is written in C, so
    the traceback of its own errors has only one frame."""
    return error.__traceback__ is not None and error.__traceback__.tb_next is not None
