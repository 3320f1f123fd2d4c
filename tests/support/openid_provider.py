"""A small OpenID Connect provider on loopback. It signs its people in at once, and checks what a provider must."""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import unquote, urlencode

from aiohttp import web
from aiohttp.test_utils import TestServer
from joserfc import jwt
from joserfc.jwk import ECKey, KeySet

CLIENT = "console"
SECRET = "the client's secret: %/+"


class OpenIdProvider:
    def __init__(self, claims: dict[str, Any]) -> None:
        """``claims``: what it says about the person at the browser."""
        self.issuer = ""
        self.claims = claims
        self.secret = SECRET
        self.userinfo: dict[str, Any] = {"sub": "1"}
        self.key: Any = ECKey.generate_key("P-256", {"kid": "1"})
        self.signs_with: Any = self.key
        self.other_keys: list[dict[str, Any]] = []
        self.algorithm = "ES256"
        self._asked: dict[str, dict[str, str]] = {}  # by code

    def app(self) -> web.Application:
        app = web.Application()
        app.router.add_get("/.well-known/openid-configuration", self._describe)
        app.router.add_get("/authorize", self._authorize)
        app.router.add_post("/token", self._token)
        app.router.add_get("/keys", self._keys)
        app.router.add_get("/userinfo", self._userinfo)
        return app

    async def _describe(self, _: web.Request) -> web.Response:
        names = ("authorization_endpoint", "authorize"), ("token_endpoint", "token"), ("jwks_uri", "keys")
        found = {name: f"{self.issuer}/{path}" for name, path in names}
        return web.json_response(
            found | {"issuer": self.issuer, "userinfo_endpoint": f"{self.issuer}/userinfo"}
        )

    async def _authorize(self, request: web.Request) -> web.Response:
        asked = dict(request.query)
        assert (asked["response_type"], asked["code_challenge_method"]) == ("code", "S256")
        assert asked["client_id"] == CLIENT
        code = f"code{len(self._asked)}"
        self._asked[code] = asked
        back = urlencode({"code": code, "state": asked["state"], "iss": self.issuer})
        return web.Response(status=302, headers={"Location": f"{asked['redirect_uri']}?{back}"})

    async def _token(self, request: web.Request) -> web.Response:
        form = await request.post()
        asked = self._asked.pop(str(form["code"]), None)
        verifier = hashlib.sha256(str(form["code_verifier"]).encode()).digest()
        pair = base64.b64decode(request.headers["Authorization"].removeprefix("Basic ")).decode()
        if [unquote(part) for part in pair.split(":")] != [CLIENT, self.secret]:
            return web.json_response(
                {"error": "invalid_client", "error_description": f"not {pair}"}, status=401
            )
        if (
            asked is None
            or asked["redirect_uri"] != form["redirect_uri"]
            or asked["code_challenge"] != base64.urlsafe_b64encode(verifier).decode().rstrip("=")
        ):
            return web.json_response({"error": "invalid_grant"}, status=400)
        now = int(time.time())
        claims = {
            "iss": self.issuer, "aud": CLIENT, "sub": "1", "iat": now, "exp": now + 60, "nonce": asked["nonce"]
        }  # fmt: skip
        header = {"alg": self.algorithm, "kid": "1"}
        token = jwt.encode(header, claims | self.claims, self.signs_with, algorithms=[self.algorithm])
        return web.json_response({"access_token": "access", "token_type": "Bearer", "id_token": token})

    async def _keys(self, _: web.Request) -> web.Response:
        keys = KeySet([self.key]).as_dict(private=False)["keys"]
        return web.json_response({"keys": [*self.other_keys, *keys]})

    async def _userinfo(self, request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == "Bearer access"
        return web.json_response(self.userinfo)


@asynccontextmanager
async def openid_provider(claims: dict[str, Any]) -> AsyncIterator[OpenIdProvider]:
    provider = OpenIdProvider(claims)
    async with TestServer(provider.app()) as server:
        provider.issuer = str(server.make_url("")).rstrip("/")
        yield provider
