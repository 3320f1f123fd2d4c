"""Tells whether an answer came from an endpoint's own code, or from a server or proxy in front of it.

Only the endpoint's own code knows whether a task took effect. gunicorn answers 500 when it ends a worker in the
middle of a request, and Cloudflare answers 409 when it cannot find the endpoint. The sure way to tell them apart
is a header that only the endpoint's code sets. Endpoints need not set it, so without the header this module looks
for signs of a server's or proxy's error page.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

MARK = "Oncekeeper-Task"
"""An endpoint sets this header of its answer to the task's id."""

ALREADY_DONE = 409
FAILED = {500, 501}

_LOOKED_AT_BYTES = 4_096
_HTML = re.compile(rb"<(!doctype html|html|head|body|h1)[ >]")
_STOCK_FAILURE = re.compile(rb"internal[ _]server[ _]error")  # uvicorn, API gateways
_CLOUDFLARE = re.compile(rb"\Aerror code: \d+|cloudflare")
_PROXY_ERROR = re.compile(r";\s*error=")  # in Proxy-Status, RFC 9209


def is_own(
    task_id: str, status: int, headers: Mapping[str, str], content: bytes, marks_answers: bool | None
) -> bool:
    """Whether an answer that says "done", "done before" or "failed" may be believed. See ``Endpoint``."""
    if MARK in headers or marks_answers:
        return headers.get(MARK, "").strip() == task_id
    if marks_answers is False:
        return True
    if _PROXY_ERROR.search(headers.get("Proxy-Status", "")):
        return False
    text = content[:_LOOKED_AT_BYTES].lower()
    if status in FAILED:
        return not (_HTML.search(text) or _STOCK_FAILURE.search(text) or _CLOUDFLARE.match(text))
    if status == ALREADY_DONE and _HTML.search(text):
        # A framework makes a page for 409 only if the code asks for it (Flask's abort), and names the status there.
        return b"conflict" in text and not _CLOUDFLARE.search(text)
    return status != ALREADY_DONE or not _CLOUDFLARE.match(text)
