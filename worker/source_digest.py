"""A short digest of the application's source, by which people and schedules tell its versions apart."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

_LIBRARIES = frozenset({"site-packages", "dist-packages"})


def source_digest(folder: str, modules: Iterable[str]) -> str:
    """Returns eight hex digits. They depend on the loaded modules that are in ``folder``, or in the same package
    as one of ``modules``. They do not depend on where these are installed, nor on libraries."""
    packages = {name.partition(".")[0] for name in modules}
    home = Path(os.path.abspath(folder))
    python = Path(os.__file__).parent
    digest = hashlib.blake2b(digest_size=4)
    for name, module in sorted(sys.modules.copy().items()):
        package = name.partition(".")[0]
        try:  # getattr would load a lazy module
            file = object.__getattribute__(module, "__dict__").get("__file__")
        except AttributeError:
            continue
        if not isinstance(file, str) or package in ("oncekeeper", "__main__"):
            continue
        if package not in packages:
            if not file.startswith(str(home)):
                continue
            path = Path(file)
            if not path.is_relative_to(home) or path.is_relative_to(python) or _LIBRARIES & set(path.parts):
                continue
        with suppress(OSError):  # for example, it is in a ZIP file
            digest.update(name.encode(errors="replace") + b"\0" + Path(file).read_bytes())
    return digest.hexdigest()
