"""Reads certificates and keys in PEM, also after an editor has saved them, or a person has pasted them.

OpenSSL reads no UTF-16, and silently skips an indented certificate. So this module gives it a clean text.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any, Literal

from oncekeeper.text.text_files import BadText, text_of

Kind = Literal["CERTIFICATE", "PRIVATE KEY"]

# A block begins at the start of a line, or where another one ends. So a block in a comment does not count.
_BEGIN = re.compile(r"(?:^|(?<=-----))[^\S\n]*-----BEGIN ([A-Z0-9 ]+)-----", re.MULTILINE)
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")
_DER = (b"\x30\x81", b"\x30\x82")


def read_pem(path: str | os.PathLike[str], kind: Kind) -> bytes:
    """Returns the blocks of this kind in a file, as OpenSSL writes them. Raises OSError and BadText."""
    return pem_of(Path(path).read_bytes(), kind)


def pem_of(content: bytes, kind: Kind) -> bytes:
    """Does what ``read_pem`` does, for the bytes of a file."""
    lacks = f"no {kind.lower()} in PEM"
    if content.startswith(_DER) and b"-----BEGIN " not in content:
        raise BadText(f"{lacks}: the file is binary (DER or PKCS #12); convert it with openssl")
    # A text that was copied out of JSON has "\n" in the place of its line ends.
    text = text_of(content, is_ascii=True).replace("\ufeff", "").replace("\\n", "\n")
    begins = list(_BEGIN.finditer(text))
    blocks = [_block(text, begin) for begin in begins if begin[1].endswith(kind)]
    if blocks:
        return "".join(blocks).encode()
    if begins:
        raise BadText(f"{lacks}: the file has a block {begins[0][1]} instead")
    raise BadText(f"{lacks}: " + ("no line begins with -----BEGIN" if text.strip() else "the file is empty"))


def _block(text: str, begin: re.Match[str]) -> str:
    label = begin[1]
    end = f"-----END {begin[1]}-----"
    end_at = text.find(end, begin.end())
    body = "".join(text[begin.end() : max(end_at, 0)].split())
    if label.startswith("ENCRYPTED") or body.startswith("Proc-Type:4,ENCRYPTED"):
        wrong = "has a passphrase; remove it with `openssl pkey`"
    elif end_at < 0 or "-----BEGIN" in body:
        wrong = f"is cut off: {end} is missing"
    elif len(body) % 4 or not _BASE64.fullmatch(body):
        wrong = "was changed: it is not base64"
    else:
        lines = (body[at : at + 64] for at in range(0, len(body), 64))
        return "\n".join((f"-----BEGIN {label}-----", *lines, end, ""))
    line = text.count("\n", 0, begin.end()) + 1
    raise BadText(f"the {label.lower()} in line {line} {wrong}")


def authorities_in(path: str | os.PathLike[str]) -> dict[str, Any]:
    """Returns the arguments with which ``ssl`` trusts the certificates in a file. Raises OSError and BadText."""
    pem = read_pem(path, "CERTIFICATE").decode()
    # Python accepts OpenSSL's "TRUSTED CERTIFICATE" blocks only from a file.
    return {"cafile": path} if "BEGIN TRUSTED " in pem else {"cadata": pem}
