"""Shortens the start of a node."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def quick_imports() -> Iterator[None]:
    """For the import of the node's modules: hides the machine's root certificates.

    aiohttp loads those when it is imported, which takes a quarter of a node's start. A node never uses them: it
    trusts only the authority of its own cluster. The garbage collector is off during the import, and the modules
    are frozen afterwards. Otherwise it would scan them again and again, also in each later full collection.
    """
    variable = "SSL_CERT_FILE"  # OpenSSL reads the certificates from there
    configured = os.environ.get(variable)
    os.environ[variable] = os.devnull
    gc.disable()
    try:
        yield
        gc.freeze()
    finally:
        gc.enable()
        del os.environ[variable]
        if configured is not None:
            os.environ[variable] = configured
