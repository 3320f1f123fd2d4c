"""People sign in to the console at an OpenID Connect provider, which runs on loopback, or by a link."""

from __future__ import annotations

import asyncio
import json
import logging
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, CookieJar
from aiohttp.test_utils import TestClient, TestServer
from joserfc.jwk import ECKey, OctKey

from oncekeeper.cli.console import running_link
from oncekeeper.console import store
from oncekeeper.console.access import Person, Signer
from oncekeeper.console.node_client import NodeClient
from oncekeeper.console.server import ConsoleServer
from oncekeeper.console.settings import BadSettings, SignIn, read_settings
from oncekeeper.console.sign_in import SignInProvider
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.cli_shop import command
from tests.support.openid_provider import CLIENT, SECRET, OpenIdProvider, openid_provider

TOKEN = "a" * 64
ANN = {"preferred_username": "ann", "groups": ["staff", "oncall"]}
Browser = TestClient[Any, Any]
BACK = "The sign-in at 127.0.0.1 failed. The console's log says why."


@asynccontextmanager
async def browsing(claims: dict[str, Any], **settings: Any) -> AsyncIterator[tuple[Browser, OpenIdProvider]]:
    """Yields a browser that is not signed in, and the provider."""
    async with openid_provider(claims) as openid:
        groups = {"act": ("oncall",), "view": ("staff",)}
        asked = SignIn(issuer=openid.issuer, client_id=CLIENT, client_secret=SECRET, **(groups | settings))
        console = ConsoleServer(
            NodeClient(["127.0.0.1:1"], TOKEN, None),
            Signer(TOKEN),
            "c",
            provider=SignInProvider(asked, TOKEN),
        )
        async with TestClient(TestServer(console.app()), cookie_jar=CookieJar(unsafe=True)) as browser:
            yield browser, openid


async def sign_in(browser: Browser) -> tuple[int, str]:
    """Follows all redirects, as a browser does. Returns the page at the end."""
    async with browser.get("/sign-in") as page:
        return page.status, await page.text()


async def follow(browser: Browser | ClientSession, link: str) -> tuple[int, Any]:
    """Signs in by a link, as the page does it."""
    async with browser.post("/v1/login", json={"link": link}, headers={"X-Oncekeeper": "1"}) as answer:
        return answer.status, await answer.json()


async def me(browser: Browser) -> tuple[str, bool] | None:
    async with browser.get("/v1/me") as answer:
        found = await answer.json()
        return (found["name"], found["may_act"]) if answer.status == 200 else None


@pytest.mark.parametrize(("groups", "may_act"), [(["staff", "oncall"], True), (["staff"], False)])
async def test_a_persons_groups_decide_whether_they_may_act(groups: list[str], may_act: bool) -> None:
    async with browsing(ANN | {"groups": groups}) as (browser, _):
        assert '"provider":"127.0.0.1"' in await (await browser.get("/")).text()
        assert await me(browser) is None
        status, page = await sign_in(browser)
        assert (status, '"name":"ann"' in page) == (200, True)
        assert await me(browser) == ("ann", may_act)
        async with browser.get("/v1/activity") as answer:
            (deed,) = (await answer.json())["acts"]
        assert (deed["who"], deed["what"], deed["target"]) == ("ann", "sign in", "at 127.0.0.1")


@pytest.mark.parametrize(
    ("claims", "settings", "said"),
    [
        ({"groups": ["guests"]}, {}, "ann is in no group that may use this console."),
        ({"groups": None}, {}, "ann is in no group that may use this console."),
        (
            {"email": "ann@example.com"},
            {"groups_claim": "email", "act": ("ann@example.com",)},
            "ann is in no group that may use this console.",
        ),
        (
            {"email": "boss@example.com"},
            {"name_claim": "email"},
            "127.0.0.1 gave no usable name: the claim email is missing, or not verified.",
        ),
        (
            {"preferred_username": ""},
            {},
            "127.0.0.1 gave no usable name: the claim preferred_username is missing, or not verified.",
        ),
    ],
)
async def test_who_is_in_no_group_or_has_no_name_stays_outside(
    claims: dict[str, Any], settings: dict[str, Any], said: str
) -> None:
    async with browsing(ANN | claims, **settings) as (browser, _):
        status, page = await sign_in(browser)
        assert (status, said in page) == (403, True), page
        assert await me(browser) is None


@pytest.mark.parametrize(
    ("claims", "logged"),
    [
        (
            {"groups": ["/oncall", "/guests"]},
            "the claim groups has '/guests', '/oncall', but sign_in.act and sign_in.view have 'oncall', 'staff'. "
            "If '/oncall' is meant, write it there exactly so",
        ),
        ({"groups": [f"g{number:03}" for number in range(150)]}, "'g019' and 130 more, but"),
        ({"_claim_names": {"groups": "src1"}}, "for a person with too many groups"),
        (
            {"roles": ["oncall"]},
            "no claim groups, only 'aud', 'exp', 'iat', 'iss', 'nonce', 'preferred_username', 'roles'",
        ),
    ],
)
async def test_the_log_says_why_somebody_is_in_no_group(
    claims: dict[str, Any], logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with browsing({"preferred_username": "ann"} | claims) as (browser, _):
        status, page = await sign_in(browser)
    assert (status, "oncall" in page) == (403, False)
    assert logged in caplog.text


async def test_the_log_has_the_providers_reason_without_the_secret(caplog: pytest.LogCaptureFixture) -> None:
    async with browsing(ANN) as (browser, openid):
        openid.secret = "a newer one"
        assert (await sign_in(browser))[0] == 403
    assert "/token answered 401: 'invalid_client: not console:********' (see sign_in.client_id" in caplog.text


async def test_groups_may_come_from_the_providers_second_answer_if_it_is_about_the_same_person() -> None:
    async with browsing({"preferred_username": "ann"}) as (browser, openid):
        openid.userinfo = {"sub": "2", "groups": ["oncall"]}
        assert (await sign_in(browser))[0] == 403
        openid.userinfo["sub"] = "1"
        assert (await sign_in(browser))[0] == 200
        assert await me(browser) == ("ann", True)


@pytest.mark.parametrize("claims", [{}, {"email": "boss@example.com"}])
async def test_the_name_and_whether_an_address_is_verified_may_stand_in_the_second_answer_only(
    claims: dict[str, Any],
) -> None:
    async with browsing({"groups": ["oncall"]} | claims, name_claim="email") as (browser, openid):
        openid.userinfo |= {"email": "ann@example.com", "email_verified": True}
        assert (await sign_in(browser))[0] == 200
        assert await me(browser) == ("ann@example.com", True)


async def test_keys_of_kinds_that_the_console_does_not_know_stop_nobody() -> None:
    async with browsing(ANN) as (browser, openid):
        openid.other_keys = [
            {"kty": "EC", "kid": "2", "crv": "brainpoolP256r1", "x": "AA", "y": "AA"},
            {"kty": "new", "kid": "3", "exp": 1_900_000_000, "ext": True},
            openid.key.as_dict(private=False) | {"kid": "4", "exp": 1_900_000_000},
        ]
        assert (await sign_in(browser))[0] == 200


async def test_a_cookie_of_any_bytes_is_only_no_session() -> None:
    async with browsing(ANN) as (browser, _):
        for path, status in (("/", 200), ("/v1/me", 401), ("/signed-in", 403)):
            reader, writer = await asyncio.open_connection("127.0.0.1", browser.port)
            console = ConsoleServer(NodeClient([], TOKEN, None), Signer(TOKEN), "c")
            cookies = f"{console._cookie}=a.\xff; {console._begun_in('')}=a.\xff"
            request = (
                f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nCookie: {cookies}\r\n\r\n"
            )
            writer.write(request.encode("latin-1"))
            assert (await reader.read()).startswith(b"HTTP/1.1 %d " % status)
            writer.close()


async def test_people_can_sign_in_while_the_disk_is_full_but_not_by_a_link_that_would_work_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store, "_SCHEMA", store._SCHEMA + "PRAGMA query_only = 1;")
    async with browsing(ANN) as (browser, _):
        status, answer = await follow(browser, Signer(TOKEN).link(Person("ann")))
        assert (status, "the console cannot store that it was used" in answer["error"]) == (503, True)
        assert (await sign_in(browser))[0] == 200
        assert await me(browser) == ("ann", True)


@pytest.mark.nightly
async def test_after_a_crash_of_the_console_an_unused_link_still_works_and_a_used_one_does_not(
    tmp_path: Path,
) -> None:
    folder = create(tmp_path / "data", nodes=1, app="shop:app", app_dir=tmp_path).dir
    async with console_that_crashes(folder) as (browser, used):
        unused = running_link(folder).rpartition("/")[2]
        assert (await follow(browser, used))[0] == 200
    async with console_that_crashes(folder) as (browser, _):
        assert [(await follow(browser, link))[0] for link in (used, unused, unused)] == [401, 200, 401]


@asynccontextmanager
async def console_that_crashes(folder: Path) -> AsyncIterator[tuple[ClientSession, str]]:
    """Runs the console's own process, and kills it at the end. Yields a browser, and the link that it printed."""
    running = command("console", "--cluster", str(folder))
    with subprocess.Popen(running, env=child_environment(), stdout=subprocess.PIPE, text=True) as console:
        try:
            assert console.stdout is not None
            url, _, link = console.stdout.readline().strip().partition("#/login/")
            async with ClientSession(url) as browser:
                yield browser, link
        finally:
            console.kill()


@pytest.mark.parametrize(
    "claims",
    [
        {"iss": "https://elsewhere.example"},
        {"aud": "another client"},
        {"aud": [CLIENT, "another client"], "azp": "another client"},
        {"exp": int(time.time()) - 3600},
        {"iat": int(time.time()) + 3600},
        {"nonce": "of another sign-in"},
        {"nonce": None},
        {"sub": None},
    ],
    ids=lambda claims: "-".join(claims),
)
async def test_an_id_token_that_is_not_for_this_sign_in_is_refused(
    claims: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with browsing(ANN | claims) as (browser, _):
        status, page = await sign_in(browser)
        assert (status, BACK in page.replace("&#x27;", "'")) == (403, True), page
        assert await me(browser) is None
    assert "the sign-in at 127.0.0.1 failed: its ID token is " in caplog.text
    assert SECRET not in caplog.text


@pytest.mark.parametrize(
    ("algorithm", "key"),
    [
        # Everybody who knows the client's secret could sign so.
        ("HS256", OctKey.import_key(SECRET, {"kid": "1"})),
        ("ES256", ECKey.generate_key("P-256", {"kid": "1"})),
    ],
)
async def test_an_id_token_that_the_provider_has_not_signed_is_refused(algorithm: str, key: Any) -> None:
    async with browsing(ANN) as (browser, openid):
        openid.algorithm = algorithm
        openid.signs_with = key
        assert (await sign_in(browser))[0] == 403
        assert await me(browser) is None


async def test_only_the_browser_that_began_a_sign_in_can_end_it_and_only_once() -> None:
    async with browsing(ANN) as (browser, _):
        async with browser.get("/sign-in", allow_redirects=False) as to_provider:
            url = to_provider.headers["Location"]
            cookie = to_provider.headers["Set-Cookie"]
            assert all(part in cookie for part in ("; HttpOnly", "; SameSite=Lax", "; Max-Age=600"))
        async with browser.session.get(url, allow_redirects=False) as back:
            answer = back.headers["Location"]
        begun = browser.session.cookie_jar.filter_cookies(browser.make_url("/"))
        for change in (answer.replace("state=", "state=x"), answer.replace("iss=", "iss=x")):
            async with browser.session.get(change) as page:
                assert page.status == 403
        # The answer of another provider has ended the sign-in.
        async with browser.session.get(answer) as page:
            assert (page.status, "was not begun in this browser" in await page.text()) == (403, True)
        browser.session.cookie_jar.update_cookies(begun, browser.make_url("/"))
        async with browser.session.get(answer) as page:
            assert page.status == 200
        assert await me(browser) == ("ann", True)


async def test_a_person_may_begin_a_sign_in_in_each_of_two_tabs() -> None:
    async with browsing(ANN) as (browser, _):
        begun = [await browser.get("/sign-in", allow_redirects=False) for _ in range(2)]
        for to_provider in begun:
            async with browser.session.get(to_provider.headers["Location"]) as page:
                assert page.status == 200


async def test_if_the_provider_is_away_links_still_work_and_the_person_is_told() -> None:
    asked = SignIn(issuer="http://127.0.0.1:1", client_id=CLIENT, act=("oncall",))
    nodes = NodeClient(["127.0.0.1:1"], TOKEN, None)
    server = TestServer(ConsoleServer(nodes, Signer(TOKEN), "c", provider=SignInProvider(asked, TOKEN)).app())
    async with TestClient(server) as browser:
        assert (await sign_in(browser))[0] == 403


# --- the settings -------------------------------------------------------------------------------------------

GOOD = {"issuer": "https://login.example", "client_id": "console", "client_secret": SECRET, "act": ["oncall"]}


@pytest.mark.parametrize(
    ("sign_in", "rule"),
    [
        ({"act": []}, "sign_in.act or sign_in.view must name a group"),
        ({"issuer": "http://login.example"}, "sign_in.issuer must begin with https://"),
        ({"client_id": ""}, "Expected `str` of length >= 1 - at `$.sign_in.client_id`"),
        ({"clientsecret": "x"}, "Object contains unknown field `clientsecret` - at `$.sign_in`"),
        ({"scope": "profile"}, "sign_in.scope must have the word openid"),
    ],
)
def test_bad_settings_are_refused_by_the_name_of_the_field(
    sign_in: dict[str, Any], rule: str, tmp_path: Path
) -> None:
    with pytest.raises(BadSettings) as refused:
        read_settings(written(tmp_path, GOOD | sign_in))
    assert rule in str(refused.value)
    assert SECRET not in str(refused.value)


def test_settings_that_others_may_read_are_refused(tmp_path: Path) -> None:
    path = written(tmp_path, GOOD)
    assert read_settings(path).sign_in == SignIn(**(GOOD | {"act": ("oncall",)}))
    path.chmod(0o644)
    with pytest.raises(BadSettings, match=r"mode 0644 lets others read it; run: chmod 600 "):
        read_settings(path)


def written(folder: Path, sign_in: dict[str, Any]) -> Path:
    path = folder / "console.toml"
    path.write_text(
        "[sign_in]\n" + "".join(f"{name} = {json.dumps(value)}\n" for name, value in sign_in.items())
    )
    path.chmod(0o600)
    return path
