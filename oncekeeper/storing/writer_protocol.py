"""What programs and the shared writer (node/writer/) say to each other, and where they meet.

They meet at a Unix socket in Linux's abstract namespace. So no file is left behind, and only one node of a machine
can listen there. Such a socket has no permissions. Instead each side asks the kernel for the other one's user.

    writer:   GREETING, once, when it is ready
    program:  a request: a list of submits
    writer:   a ``WriterAnswer``, after the log has synced them

Each message is one packet. A program has at most one request without an answer.
"""

from __future__ import annotations

import _socket
import hashlib
import os
import socket
import struct
from pathlib import Path
from typing import Final

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import FlowIds

GREETING: Final = b"oncekeeper writer 3"
"""Has the version of this protocol. A program that expects another one writes to the log by itself."""
PACKET_BYTES_MAX: Final = 96 << 10
"""The largest request. It is well below the default size of a socket's buffer."""

NOT_STORED: Final = -1
"""In an answer: nothing of this submit was stored. The program tries by itself, and so gets the exact error."""
MAYBE_STORED: Final = -2

_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred of unix(7)
_NO_USER: Final = 65534  # stands for all users that have no number in our user namespace
_UID_MAP: Final = Path("/proc/self/uid_map")


class _SentBatch(TaskBatch, frozen=True, kw_only=True, forbid_unknown_fields=True):
    after: FlowIds = FlowIds()  # else the order of the ids, and the flows, would be lost
    parent: TaskId | None = None  # as in ChildBatch


class WriterAnswer(msgspec.Struct, frozen=True, array_like=True):
    known: list[int | None]
    """For each submit: NOT_STORED, MAYBE_STORED, or what ``Outcome`` in oncekeeper/log/group_commit.py says."""
    has_company: bool
    """Whether another program has sent a request lately."""


encode = msgspec.msgpack.Encoder().encode
decode_request = msgspec.msgpack.Decoder(list[list[_SentBatch]]).decode
decode_answer = msgspec.msgpack.Decoder(WriterAnswer).decode


def new_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def address_of(directory: Path, cluster_id: str) -> str:
    """Returns the socket's name. A copy of the directory gets another name, because it has another log. Raises
    OSError."""
    found = directory.stat()
    names = f"{cluster_id} {found.st_dev} {found.st_ino} ".encode() + os.fsencode(directory.resolve())
    return f"\0oncekeeper-writer-{hashlib.blake2b(names, digest_size=16).hexdigest()}"


def is_trusted(connection: _socket.socket, directory: Path) -> bool:
    """Whether the other side runs as our user, as the owner of the cluster's directory, or as root. Raises
    OSError."""
    _, user, _ = _CREDENTIALS.unpack(
        connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    )
    if user == _NO_USER and not _all_users_have_numbers():
        return False
    return user in (0, os.geteuid(), directory.stat().st_uid)


def _all_users_have_numbers() -> bool:
    """True outside of user namespaces (user_namespaces(7)). There ``_NO_USER`` is just the user nobody."""
    return _UID_MAP.read_text("ascii").split() == ["0", "0", str(2**32 - 1)]
