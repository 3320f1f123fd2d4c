"""Loads PySyncObj with less memory."""

import sys


def import_pysyncobj() -> None:
    """Imports it without the library cryptography, which only its own transport would use. That library has a
    second OpenSSL in it, and takes megabytes of memory."""
    if "cryptography" in sys.modules:
        return
    sys.modules["cryptography"] = None  # type: ignore[assignment]  # makes its import fail
    try:
        import pysyncobj  # noqa: F401
    finally:
        del sys.modules["cryptography"]
