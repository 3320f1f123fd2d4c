"""Reads the keys that encrypt tasks: from a file, an environment variable, or the output of a command."""

from __future__ import annotations

import hashlib
import os
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from oncekeeper.encryption.private_files import exposure
from oncekeeper.errors import LogUnusable
from oncekeeper.message.formats import FORMAT_LINE, too_new
from oncekeeper.text.text_files import text_of
from oncekeeper.text.variables import variable

KEY_BYTES = 32
COMMAND_S = 30.0
PLAIN = "plain"
"""Written in place of the first key, to stop encrypting new texts."""
LOST = "lost "
"""Begins a line with the id of a key that nobody has any more. Tasks that need it become dead letters."""
FORMAT = 1
RULE = "must be file:PATH, env:VARIABLE or command:COMMAND"


class Source(NamedTuple):
    """Names the place of the keys. It is no secret."""

    kind: str
    value: str

    @classmethod
    def parse(cls, text: str, directory: Path) -> Source:
        """A relative path is relative to ``directory``. Raises LogUnusable."""
        kind, _, value = text.partition(":")
        if kind not in ("file", "env", "command") or not value.strip():
            raise LogUnusable(
                f"encryption_keys {RULE}: it names the place of the keys, and has no key itself"
            )
        return cls(kind, str(directory / Path(value).expanduser()) if kind == "file" else value)

    def __str__(self) -> str:
        return f"{self.kind}:{self.value}"

    def read(self) -> dict[str, bytes]:
        """Returns the keys by their ids, in their order. Raises LogUnusable, which says what to do."""
        try:
            return parse_keys(getattr(self, f"_from_{self.kind}")())
        except (OSError, ValueError) as error:
            text = error.strerror if isinstance(error, OSError) else str(error)
        except subprocess.SubprocessError as error:
            # Not the whole error of a command: it may have printed a secret.
            text = "it did not end well" if isinstance(error, subprocess.CalledProcessError) else "it hangs"
        raise LogUnusable(f"encryption_keys={self}: {text}") from None

    def _from_file(self) -> str:
        with open(self.value, "rb") as file:
            if wrong := exposure(os.fstat(file.fileno())):
                raise ValueError(f"{wrong}: chmod 600 {shlex.quote(self.value)}")
            return text_of(file.read(), is_ascii=True)

    def _from_env(self) -> str:
        if not (keys := variable(self.value)):
            raise ValueError("this process has no such environment variable, or it is empty")
        return keys

    def _from_command(self) -> str:
        command = shlex.split(self.value)
        # Running it would say "Permission denied" for a missing program, if PATH has a folder that is closed to us.
        if command and os.sep not in command[0] and shutil.which(command[0]) is None:
            raise ValueError(f"there is no program {command[0]} on PATH")
        ran = subprocess.run(
            command, capture_output=True, stdin=subprocess.DEVNULL, timeout=COMMAND_S, check=True
        )
        return text_of(ran.stdout, is_ascii=True)


def parse_keys(text: str) -> dict[str, bytes]:
    """Returns the keys of a ring by their ids. The first one encrypts. A lost key is empty. Raises ValueError.

    Each line has a key; there may also be commas between them. ``#`` begins a comment."""
    keys: dict[str, bytes] = {}
    lost: list[str] = []
    lines = (line.partition("#")[0] for line in text.replace("\r\n", "\n").replace("\r", "\n").split("\n"))
    for number, part in ((number, part) for number, line in enumerate(lines, 1) for part in line.split(",")):
        digits = part.strip()
        if not digits:
            continue
        if named := FORMAT_LINE.fullmatch(digits):
            if why := too_new(int(named[1]), FORMAT):
                raise ValueError(why)
            continue
        if digits == PLAIN and not keys:
            keys[PLAIN] = b""
            continue
        if digits.startswith(LOST):
            lost.append(digits.removeprefix(LOST).strip())
            continue
        try:
            key = bytes.fromhex(digits)
        except ValueError:
            key = b""
        if len(key) != KEY_BYTES:  # do not show the line: it is a secret
            raise ValueError(f"line {number} must be a key, which has {2 * KEY_BYTES} hexadecimal digits")
        keys[id_of_key(key)] = key
    if not keys:
        raise ValueError("there is no key; make one: oncekeeper keys new FILE")
    return keys | {key_id: b"" for key_id in lost if key_id not in keys}


def ring_text(keys: Mapping[str, bytes]) -> str:
    """The inverse of ``parse_keys``."""
    lines = [key.hex() or (PLAIN if key_id == PLAIN else LOST + key_id) for key_id, key in keys.items()]
    return "".join(f"{line}\n" for line in lines)


def id_of_key(key: bytes) -> str:
    """Returns the id of a key, which is shown to people and stored in sealed texts. The key cannot be computed from
    it."""
    return hashlib.blake2b(key, digest_size=4, person=b"oncekeeper-keyid").hexdigest()
