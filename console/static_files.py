"""Serves the page's script, styles and fonts, packed and with an ETag."""

from __future__ import annotations

import gzip
import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

from aiohttp import web

STATIC = Path(__file__).with_name("static")
KINDS = {".js": "text/javascript", ".css": "text/css", ".woff2": "font/woff2"}


class Asset(NamedTuple):
    kind: str
    packed: bytes
    etag: str


def add_static_routes(app: web.Application) -> None:
    for path in sorted(STATIC.iterdir()):
        if path.suffix in KINDS:
            app.router.add_get(f"/{path.name}", _serve(_load(path)))


def _load(path: Path) -> Asset:
    content = path.read_bytes()
    etag = f'"{hashlib.blake2b(content, digest_size=8).hexdigest()}"'
    return Asset(KINDS[path.suffix], gzip.compress(content, mtime=0), etag)


def _serve(asset: Asset) -> Callable[[web.Request], Awaitable[web.Response]]:
    # The browser keeps the file, but asks each time whether it is still the same.
    headers = {"ETag": asset.etag, "Cache-Control": "no-cache"}
    charset = None if asset.kind == "font/woff2" else "utf-8"

    async def serve(request: web.Request) -> web.Response:
        if request.headers.get("If-None-Match") == asset.etag:
            return web.Response(status=304, headers=headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            packed = {**headers, "Content-Encoding": "gzip"}
            return web.Response(body=asset.packed, headers=packed, content_type=asset.kind, charset=charset)
        return web.Response(
            body=gzip.decompress(asset.packed), headers=headers, content_type=asset.kind, charset=charset
        )

    return serve
