"""A new machine gets the files of its node from a machine of the cluster, over real TLS."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from oncekeeper.encryption.key_source import Source
from oncekeeper.log.plugins import ring_of, source_of
from oncekeeper.node.cluster import certs, joining
from oncekeeper.node.cluster.addresses import Address, ConfigError
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.directory import ClusterDirectory, create, read_secret
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.joining import Invitations, Token, join, never_joined
from oncekeeper.node.cluster.tls import load_tls
from tests.support.key_files import ONE, write_keys

HOSTS = ("127.0.0.2", "127.0.0.3", "127.0.0.4")


def first_machine(directory: Path, **settings: object) -> ClusterDirectory:
    return create(directory, hosts=HOSTS, app="shop:app", app_dir=directory.parent, log_settings=settings)


@asynccontextmanager
async def inviting(
    cluster: ClusterDirectory, *nodes: str
) -> AsyncIterator[tuple[Invitations, str, list[str]]]:
    joined: list[str] = []
    invitations = Invitations(cluster, nodes, lambda node, address: joined.append(node))
    address = Address(HOSTS[0], free_ports(1)[0])
    serving = asyncio.create_task(invitations.serve(address, 60))
    try:
        while True:
            try:
                _, writer = await asyncio.open_connection(address.host, address.port)
                writer.close()
                break
            except ConnectionRefusedError:
                await asyncio.sleep(0.01)
        yield invitations, f"https://{address}", joined
    finally:
        serving.cancel()
        await asyncio.wait([serving])


async def joins(directory: Path, url: str, token: Token) -> ClusterDirectory:
    return await asyncio.to_thread(join, directory, url, token, directory.parent)


async def test_every_machine_gets_what_its_node_needs(tmp_path: Path):
    write_keys(tmp_path / "ring", ONE)
    first = first_machine(tmp_path / "one", encryption_keys=f"file:{tmp_path / 'ring'}")
    assert (first.here, never_joined(first)) == (("n1",), ["n2", "n3"])
    async with inviting(first, "n2", "n3") as (invitations, url, joined):
        for node in ("n2", "n3"):
            other = await joins(tmp_path / node, url, invitations.tokens[node])
            assert (other.here, other.peers, other.app_dir) == ((node,), first.peers, tmp_path)
            assert read_secret(other.dir) == read_secret(first.dir)
            config = load_config(other.config_path(node))
            assert source_of(config.log_place) == Source("file", str(other.dir / "task-keys"))
            assert (
                ring_of(config.log_place).ids == ring_of(load_config(first.config_path("n1")).log_place).ids
            )
            assert load_tls(config) is not None  # it makes a handshake with itself, and checks its name
            assert (other.node_dir(node) / "unborn").exists()
        assert (joined, invitations.missing, never_joined(first)) == (["n2", "n3"], [], [])
        # The keys of other nodes, and that of the authority, stay where they are.
        assert {each.name for each in (tmp_path / "n2").rglob("*.key")} == {"n2.key"}


async def test_a_token_works_for_one_machine_which_may_ask_again(tmp_path: Path):
    first = first_machine(tmp_path / "one")
    async with inviting(first, "n2", "n3") as (invitations, url, joined):
        token = invitations.tokens["n2"]
        other = await joins(tmp_path / "n2", url, token)
        # The answer was lost, or the machine lost power before it had written everything.
        for each in ("cluster.json", "secret", "nodes"):
            path = other.dir / each
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        again = await joins(tmp_path / "n2", url, token)
        assert (again.node_dir("n2") / "unborn").exists()
        with pytest.raises(ConfigError, match="token was used by another machine already"):
            await joins(tmp_path / "thief", url, token)
        assert joined == ["n2"]
        with pytest.raises(ClusterError, match="holds a cluster already"):
            await joins(tmp_path / "n2", url, token)


async def test_a_machine_in_place_of_a_lost_one_does_not_vote_as_if_it_were_new(tmp_path: Path):
    first = first_machine(tmp_path / "one")
    for turn, is_new in enumerate((True, False)):
        async with inviting(first, "n2", "n3") as (invitations, url, _):
            other = await joins(tmp_path / f"machine {turn}", url, invitations.tokens["n2"])
            assert (other.node_dir("n2") / "unborn").exists() is is_new


async def test_a_machine_that_has_joined_itself_does_not_know_who_is_new(tmp_path: Path):
    first = first_machine(tmp_path / "one")
    async with inviting(first, "n2", "n3") as (invitations, url, _):
        second = await joins(tmp_path / "two", url, invitations.tokens["n2"])
        await joins(tmp_path / "three", url, invitations.tokens["n3"])
    shutil.copy(first.dir / "certs" / "ca.key", second.dir / "certs")  # the first machine is lost
    async with inviting(second, "n3") as (invitations, url, _):
        other = await joins(tmp_path / "in place of three", url, invitations.tokens["n3"])
        assert not (other.node_dir("n3") / "unborn").exists()


async def test_what_is_wrong_is_said_and_nothing_is_half_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    first = first_machine(tmp_path / "one")
    stranger = first_machine(tmp_path / "stranger")
    new = tmp_path / "new"
    async with inviting(first, "n2") as (invitations, url, _):
        token = invitations.tokens["n2"]
        with pytest.raises(ConfigError, match=r"token is not valid now; .* cluster invite n3"):
            await joins(new, url, token._replace(node="n3"))
        with pytest.raises(ConfigError, match="token is not valid now"):
            await joins(new, url, token._replace(secret="guessed"))
        async with inviting(stranger, "n2") as (_, other_url, joined):
            with pytest.raises(ClusterError, match=r"not the machine that made the token.* nothing was sent"):
                await joins(new, other_url, token)
            assert joined == []
        with monkeypatch.context() as patched:
            patched.setattr(joining, "wall_ms", lambda: 0)
            patched.setattr(joining, "CLOCK_MS_MAX", -1)  # both ends share this process and its clock
            with pytest.raises(ConfigError, match=r"the clock of the new machine is 0 s .*NTP"):
                await joins(new, url, token)
        assert not (new / "cluster.json").exists()
        assert not (first.dir / "joined").exists()
        await joins(new, url, token)
    with pytest.raises(ClusterError, match="must be running there meanwhile"):
        await joins(tmp_path / "late", url, token)


async def test_a_machine_whose_clock_is_before_the_certificates_is_told_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(certs, "_SKEW", -timedelta(hours=1))  # both ends share this process and its clock
    async with inviting(first_machine(tmp_path / "one"), "n2") as (invitations, url, joined):
        with pytest.raises(
            ClusterError, match=r"not yet valid.*, by this machine's clock, .* set it \(by NTP\)"
        ):
            await joins(tmp_path / "new", url, invitations.tokens["n2"])
        assert joined == []
    assert not (tmp_path / "new" / "cluster.json").exists()


@pytest.mark.parametrize("text", ["", "n2", "n2..x", "a.b.c.d"])
def test_a_cut_token_is_refused(text: str):
    with pytest.raises(ConfigError, match="token must be the whole text"):
        Token.parse(text)


@pytest.mark.parametrize("url", ["http://127.0.0.1:1", "https://", "https://h:99999", "https://h/path"])
def test_an_address_that_is_none_is_refused(tmp_path: Path, url: str):
    with pytest.raises(ConfigError, match=r"url=.* must be https://HOST:PORT"):
        join(tmp_path / "new", url, Token("n2", "s", "a"), tmp_path)
