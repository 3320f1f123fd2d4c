"""Signs people in at an OpenID Connect provider, by the authorization code flow with PKCE.

``begin`` says where to send the browser, and makes a text for its cookie. When the provider sends the browser
back, ``finish`` compares the answer with this text. So the answer must belong to this browser (``state``), the ID
token to this sign-in (``nonce``), and a stolen code is useless without the verifier of PKCE.

The provider's groups decide what a person may do. Somebody who is in none of the named groups may not come in.

A sign-in may take ten minutes at most. The ID token must be unexpired, meant for this client, and signed with the
provider's private key.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import logging
import secrets
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

import aiohttp
import msgspec
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import JWKRegistry, KeySet
from joserfc.jws import JWSRegistry

from oncekeeper.console.access import Person, Seal
from oncekeeper.console.settings import SignIn, is_private_way
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.times import wall_ms
from oncekeeper.text.cutting import quoted

LIVES_S = 600  # how long a person may take at the provider
ASK_S = 10.0
ANSWER_BYTES_MAX = 1 << 20
METADATA_S = 600  # how long the provider's metadata are kept
CLOCKS_DIFFER_S = 60
NAME_CHARS_MAX = 100
REASON_CHARS_MAX = 300
WORDS_SHOWN = 20
_ADVICE = {
    "invalid_client": "(see sign_in.client_id and sign_in.client_secret; the secret may have expired)",
    "invalid_scope": "(see sign_in.scope)",
    "unauthorized_client": "(see sign_in.client_secret, and allow the client the authorization code flow)",
}
SIGNED_BY = (
    "RS256",
    "RS384",
    "RS512",
    "PS256",
    "PS384",
    "PS512",
    "ES256",
    "ES384",
    "ES512",
    "EdDSA",
    "Ed25519",
)
"""Only signatures that need the provider's private key. With "HS256", everybody who knows the client's secret could
make ID tokens; with "none", everybody could."""

_log = logging.getLogger("oncekeeper.console")


class SignInFailed(Exception):
    """The message is shown to the person who tried to sign in. It contains no secret, and names the person only if
    the provider has confirmed the name."""

    def __init__(self, message: str, name: str = "") -> None:
        super().__init__(message)
        self.name = name


class Begun(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What the browser keeps while the person is at the provider."""

    state: str
    nonce: str
    verifier: str
    redirect_uri: str
    made_ms: int


class Metadata(msgspec.Struct, frozen=True):
    """The fields that we use of the provider's discovery document."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


class Keys(msgspec.Struct, frozen=True):
    keys: tuple[dict[str, Any], ...]

    def usable(self) -> KeySet:
        """Leaves out the keys that we cannot read. A provider may publish keys of other kinds for other clients."""
        found = []
        for each in self.keys:
            with suppress(JoseError, ValueError, KeyError, TypeError):
                found.append(JWKRegistry.import_key(each))
        return KeySet(found)


class SignInProvider:
    def __init__(self, settings: SignIn, token: str, clock_ms: Callable[[], int] = wall_ms) -> None:
        """``token``: the cluster's token for the HTTP API, from which the key for the cookie is made."""
        self._settings = settings
        self._seal = Seal(token, b"oncekeeper-oidc")
        self._clock_ms = clock_ms
        self._metadata: Metadata | None = None
        self._metadata_until = 0.0

    @property
    def name(self) -> str:
        return urlsplit(self._settings.issuer).hostname or ""

    async def begin(self, redirect_uri: str) -> tuple[str, str, str]:
        """Returns the provider's URL for the browser, the ``state`` with which the browser will come back, and the
        text for its cookie. Raises SignInFailed."""
        async with self._session() as session:
            metadata = await self._described(session)
        state, nonce, verifier = (secrets.token_urlsafe(32) for _ in range(3))
        begun = Begun(state, nonce, verifier, redirect_uri, self._clock_ms())
        challenge = base64.urlsafe_b64encode(hashlib.sha256(begun.verifier.encode()).digest()).rstrip(b"=")
        query = {
            "response_type": "code",
            "client_id": self._settings.client_id,
            "redirect_uri": redirect_uri,
            "scope": self._settings.scope,
            "state": begun.state,
            "nonce": begun.nonce,
            "code_challenge": challenge.decode(),
            "code_challenge_method": "S256",
        }
        joint = "&" if urlsplit(metadata.authorization_endpoint).query else "?"
        url = f"{metadata.authorization_endpoint}{joint}{urlencode(query)}"
        return url, begun.state, self._seal.close(msgspec.json.encode(begun))

    async def finish(self, answer: Mapping[str, str], cookie: str) -> Person:
        """Returns the person whom the provider names. ``answer``: the query with which the browser came back.
        Raises SignInFailed."""
        begun = self._begun(cookie)
        if begun is None or not hmac.compare_digest(begun.state.encode(), answer.get("state", "").encode()):
            raise SignInFailed("This sign-in was not begun in this browser, or more than ten minutes ago.")
        if answer.get("iss", self._settings.issuer) != self._settings.issuer:
            raise SignInFailed("Another provider has answered.")
        if "code" not in answer:
            _log.warning("%s refused a sign-in: %s", self.name, self._reason(answer) or "it gave no reason")
            raise SignInFailed(f"{self.name} did not sign you in.")
        async with self._session() as session:
            metadata = await self._described(session)
            tokens = await self._exchange(session, metadata, answer["code"], begun)
            claims = await self._claims(session, metadata, str(tokens.get("id_token", "")), begun.nonce)
            if not self._needed() <= claims.keys() and metadata.userinfo_endpoint:
                claims = await self._more(session, metadata, str(tokens.get("access_token", "")), claims)
        return self._person(claims)

    def _begun(self, cookie: str) -> Begun | None:
        content = self._seal.open(cookie)
        begun = msgspec.json.decode(content, type=Begun) if content is not None else None
        return begun if begun and self._clock_ms() < begun.made_ms + 1000 * LIVES_S else None

    def _needed(self) -> set[str]:
        claims = {self._settings.name_claim, self._settings.groups_claim}
        return claims | {"email_verified"} if "email" in claims else claims

    def _person(self, claims: Mapping[str, Any]) -> Person:
        asked = self._settings
        name = " ".join(_words(claims, asked.name_claim))
        if not name.isprintable() or not 0 < len(name) <= NAME_CHARS_MAX:
            raise SignInFailed(
                f"{self.name} gave no usable name: the claim {asked.name_claim} is missing, or not verified."
            )
        groups = _words(claims, asked.groups_claim)
        if groups.isdisjoint({*asked.act, *asked.view}):
            _log.warning("%s may not sign in: %s", name, _why_outside(asked, claims))
            raise SignInFailed(f"{name} is in no group that may use this console. Its log says more.", name)
        return Person(name, may_act=not groups.isdisjoint(asked.act), is_admin=False)

    # --- what the provider is asked -----------------------------------------------------------------------------

    def _session(self) -> aiohttp.ClientSession:
        # A proxy of the environment cannot read HTTPS. Plain HTTP stays on this machine, without a proxy.
        is_https = self._settings.issuer.startswith("https:")
        return aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ASK_S), trust_env=is_https)

    async def _described(self, session: aiohttp.ClientSession) -> Metadata:
        if self._metadata is not None and time.monotonic() < self._metadata_until:
            return self._metadata
        url = f"{self._settings.issuer.rstrip('/')}/.well-known/openid-configuration"
        found = await self._ask(session, "GET", url, Metadata)
        if found.issuer != self._settings.issuer:
            raise self._trouble(
                f"it calls itself {quoted(found.issuer, 200)}; sign_in.issuer must be the same text"
            )
        self._metadata = found
        self._metadata_until = time.monotonic() + METADATA_S
        return found

    async def _exchange(
        self, session: aiohttp.ClientSession, metadata: Metadata, code: str, begun: Begun
    ) -> dict[str, Any]:
        asked = self._settings
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": begun.redirect_uri,
            "code_verifier": begun.verifier,
        }
        headers = {}
        if asked.client_secret and "client_secret_basic" in metadata.token_endpoint_auth_methods_supported:
            pair = f"{quote(asked.client_id, safe='')}:{quote(asked.client_secret, safe='')}"
            headers["Authorization"] = f"Basic {base64.b64encode(pair.encode()).decode()}"
        else:
            form["client_id"] = asked.client_id
            if asked.client_secret:
                form["client_secret"] = asked.client_secret
        return await self._ask(
            session, "POST", metadata.token_endpoint, dict[str, Any], data=form, headers=headers
        )

    async def _claims(
        self, session: aiohttp.ClientSession, metadata: Metadata, id_token: str, nonce: str
    ) -> dict[str, Any]:
        """Validates the ID token, and returns its claims. Raises SignInFailed."""
        asked = self._settings
        keys = await self._ask(session, "GET", metadata.jwks_uri, Keys)
        must = jwt.JWTClaimsRegistry(
            now=self._clock_ms() // 1000,
            leeway=CLOCKS_DIFFER_S,
            iss={"essential": True, "value": asked.issuer},
            aud={"essential": True, "value": asked.client_id},
            exp={"essential": True},
            iat={"essential": True},
            sub={"essential": True},
            nonce={"essential": True, "value": nonce},
        )
        try:
            # Providers may add headers of their own. Those that a reader must know ("crit") are still refused.
            registry = JWSRegistry(algorithms=SIGNED_BY, strict_check_header=False)
            claims = jwt.decode(id_token, keys.usable(), registry=registry).claims
            must.validate(claims)
        except (JoseError, ValueError, KeyError, TypeError) as error:
            raise self._trouble(f"its ID token is not valid: {type(error).__name__}: {error}") from None
        if claims.get("azp", asked.client_id) != asked.client_id:
            raise self._trouble("its ID token is for another client")
        return claims

    async def _more(
        self, session: aiohttp.ClientSession, metadata: Metadata, access_token: str, claims: dict[str, Any]
    ) -> dict[str, Any]:
        """Adds the claims from the userinfo endpoint. Some providers give names or groups only there."""
        headers = {"Authorization": f"Bearer {access_token}"}
        found = await self._ask(session, "GET", metadata.userinfo_endpoint, dict[str, Any], headers=headers)
        if found.get("sub") != claims["sub"]:
            raise self._trouble("it told about another person than the one who signed in")
        if "email_verified" not in claims:  # take the address and its flag from the same source
            claims = {name: value for name, value in claims.items() if name != "email"}
        return found | claims

    async def _ask[T](
        self, session: aiohttp.ClientSession, method: str, url: str, kind: type[T], **options: Any
    ) -> T:
        """Returns the decoded answer. Errors never quote the request, because it may contain a secret."""
        if not is_private_way(url):
            raise self._trouble(f"{quoted(url, 200)} is not https")
        try:
            async with session.request(method, url, allow_redirects=False, **options) as response:
                body = await response.content.read(ANSWER_BYTES_MAX)
                while len(body) < ANSWER_BYTES_MAX and (
                    more := await response.content.read(ANSWER_BYTES_MAX)
                ):
                    body += more
                if response.status != 200:
                    said = f"{urlsplit(url).path} answered {response.status}"
                    with suppress(*UNDECODABLE):
                        said += f": {self._reason(msgspec.json.decode(body, type=dict[str, Any]))}"
                    raise self._trouble(said.removesuffix(": "))
                return msgspec.json.decode(body, type=kind)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise self._trouble(f"{urlsplit(url).path}: {error or 'no answer'}") from None
        except UNDECODABLE as error:
            raise self._trouble(f"{urlsplit(url).path}: {error}") from None

    def _reason(self, answer: Mapping[str, Any]) -> str:
        """Returns what an error answer of OAuth says (RFC 6749, 4.1.2.1 and 5.2), and what to do about it."""
        code = str(answer.get("error", ""))
        secret = self._settings.client_secret
        said = ": ".join(filter(None, (code, str(answer.get("error_description", "")))))
        for form in filter(None, (secret, quote(secret, safe=""))):  # a provider may quote the request
            said = said.replace(form, "********")
        return " ".join(filter(None, (said and quoted(said, REASON_CHARS_MAX), _ADVICE.get(code))))

    def _trouble(self, what: str) -> SignInFailed:
        """Logs what went wrong. Returns an error without the details, because a stranger may see it."""
        _log.warning("the sign-in at %s failed: %s", self.name, what)
        return SignInFailed(f"The sign-in at {self.name} failed. The console's log says why.")


def _why_outside(asked: SignIn, claims: Mapping[str, Any]) -> str:
    """Says why the claims name none of the groups that may come in. It is for the console's log."""
    claim = asked.groups_claim
    groups = _words(claims, asked.groups_claim)
    elsewhere = claims.get("_claim_names")
    if not groups and (claims.get("hasgroups") or (isinstance(elsewhere, dict) and claim in elsewhere)):
        return (
            f"the provider left out the claim {claim}, as Microsoft Entra does for a person with too many groups. "
            "Let it name only the groups that are assigned to this application, or use roles"
        )
    if claim not in claims:
        return f"the provider gave no claim {claim}, only {_some(claims)}: see groups_claim and scope"
    if claim == "email" and not groups:
        return "the provider has not verified the address"
    named = {*asked.act, *asked.view}
    plain = {group.strip("/").casefold() for group in named}
    # Do not let these in: "/other/oncall" and "/oncall" are different groups.
    near = {
        group
        for group in groups
        if {each.casefold() for each in (group.strip("/"), group.rpartition("/")[2])} & plain
    }
    advice = f". If {_some(near)} is meant, write it there exactly so" if near else ""
    return (
        f"the claim {claim} has {_some(groups)}, but sign_in.act and sign_in.view have {_some(named)}{advice}"
    )


def _some(words: Collection[str]) -> str:
    shown = ", ".join(quoted(word, NAME_CHARS_MAX) for word in sorted(words)[:WORDS_SHOWN])
    return f"{shown} and {len(words) - WORDS_SHOWN} more" if len(words) > WORDS_SHOWN else shown or "nothing"


def _words(claims: Mapping[str, Any], name: str) -> set[str]:
    """Returns the texts of a claim. An email address counts only if the provider has verified it."""
    value = claims.get(name)
    if name == "email" and claims.get("email_verified") is not True:
        return set()
    return {word for word in (value if isinstance(value, list) else [value]) if isinstance(word, str)}
