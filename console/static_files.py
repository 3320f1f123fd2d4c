"""Serves the page's script, styles and fonts, packed and with an ETag."""

from __future__ import annotations

import gzip
import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path

from aiohttp import web

STATIC = Path(__file__).with_name("static")
KINDS = {".js": "text/javascript", ".css": "text/css", ".woff2": "font/woff2"}


def add_static_routes(app: web.Application) -> None:
    for path in sorted(STATIC.iterdir()):
        if path.suffix in KINDS:
            app.router.add_get(f"/{path.name}", _serve(path))


def _serve(path: Path) -> Callable[[web.Request], Awaitable[web.Response]]:
    kind = KINDS[path.suffix]
    content = path.read_bytes()
    packed = gzip.compress(content, mtime=0)
    etag = f'"{hashlib.blake2b(content, digest_size=8).hexdigest()}"'
    # The browser keeps the file, but asks each time whether it is still the same.
    headers = {"ETag": etag, "Cache-Control": "no-cache"}
    charset = None if kind == "font/woff2" else "utf-8"

    async def serve(request: web.Request) -> web.Response:
        if request.headers.get("If-None-Match") == etag:
            return web.Response(status=304, headers=headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            with_gzip = {**headers, "Content-Encoding": "gzip"}
            return web.Response(body=packed, headers=with_gzip, content_type=kind, charset=charset)
        return web.Response(body=gzip.decompress(packed), headers=headers, content_type=kind, charset=charset)

    return serve
