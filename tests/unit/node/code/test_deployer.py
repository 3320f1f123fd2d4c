"""How deployed code spreads among nodes that come and go, without real processes."""

from __future__ import annotations

import asyncio
import io
import zipfile
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from packaging.tags import Tag

from oncekeeper.node.api import PeerAnswer, PeerUnreachable
from oncekeeper.node.cluster.bundles import BundleStore, Deployment, RefusedCode, Signed, WheelFile, sign
from oncekeeper.node.code import deployer
from oncekeeper.node.code.deployer import Deployer
from oncekeeper.node.code.trial import Tried
from oncekeeper.node.pools.events import WorkerStartError

KEY = Ed25519PrivateKey.generate()
PUBLIC = KEY.public_key().public_bytes_raw()
CLUSTER = "c" * 32
SHOP = "shop-1.0-py3-none-any.whl"


def made(number: int, act: Any = "run", at_ms: int = 0, **more: Any) -> tuple[Signed, dict[str, bytes]]:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr(zipfile.ZipInfo("shop.py"), f"version = {number}")  # always with the same time
    digest = sha256(content.getvalue()).hexdigest()
    fields = {"cluster_id": CLUSTER, "by": "dora", "at_ms": at_ms} | more
    wanted = Deployment(number=number, act=act, wheels=(WheelFile(SHOP, digest),), **fields)
    return sign(wanted, KEY), {digest: content.getvalue()}


@pytest.fixture(autouse=True)
def nothing_is_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deployer, "try_code", lambda *_: Tried())


class Nodes(dict[str, Deployer]):
    """Nodes that ask each other, if both are up."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.names = {"n1", "n2", "n3"}
        self.broken: set[str] = set()  # workers do not start with this code

    def start(self, name: str, *keys: bytes) -> Deployer:
        async def change(code_dir: str) -> None:
            if code_dir and (Path(code_dir) / "shop.py").read_text() in self.broken:
                raise WorkerStartError("no database")

        pools = SimpleNamespace(handlers={}, change=change)
        store = BundleStore(self.folder / name, keys or [PUBLIC], CLUSTER)
        config: Any = SimpleNamespace(node_id=name, app="shop:app", app_dir=Path())
        more: Any = pools, self.ask, self.names - {name}, {}, lambda _: ""
        return Deployer(config, store, *more)

    async def up(self, name: str) -> Deployer:
        node = self.start(name)
        await node.begin()
        self[name] = node
        return node

    async def ask(self, node: str, method: str, path: str, *, timeout_ms: int) -> PeerAnswer:
        if node not in self:
            raise PeerUnreachable(f"{node} is down")
        if "wheel?" in path:
            content = self[node].wheel(path.rpartition("=")[2])
            return PeerAnswer(200, msgspec.to_builtins({"content": content}))
        return PeerAnswer(200, {"nodes": [msgspec.to_builtins(self[node].state())]})


async def deploy(node: Deployer, number: int, **more: Any) -> None:
    signed, wheels = made(number, "check", **more)
    await node.check(signed, wheels, "")
    await node.run(made(number, **more)[0])


async def follow(node: Deployer) -> None:
    """Lets the workers change, if they must and can."""
    following = asyncio.create_task(node.follow())
    try:
        async with asyncio.timeout(120):
            while node.is_behind and not node.state().trouble:
                await asyncio.sleep(0.001)
    finally:
        following.cancel()


async def test_a_node_that_was_down_begins_with_the_code_that_runs_elsewhere(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    first = await nodes.up("n1")
    late = await nodes.up("n2")
    await deploy(first, 1)
    await follow(first)
    assert (first.state().runs, late.state().number) == (1, 0)
    del nodes["n2"]
    late = await nodes.up("n2")
    assert (late.state().runs, late.state().code) == (1, "shop-1.0")
    del nodes["n1"]
    assert (await nodes.up("n3")).state().runs == 1  # from n2, which has the wheel, too


async def test_a_node_begins_with_code_that_has_worked_if_the_newest_cannot_start(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    node = await nodes.up("n1")
    await deploy(node, 1)
    await follow(node)
    nodes.broken.add("version = 2")
    await deploy(node, 2)
    await follow(node)
    assert node.state().trouble == "deployment 2 (shop-1.0) does not run here: no database"
    for name in ("n1", "n3"):  # after a restart, and on a new machine
        again = await nodes.up(name)
        assert (again.state().runs, again.state().have_run[-1:]) == (1, (1,) if name == "n1" else ())
    nodes.broken.clear()
    await follow(nodes["n1"])
    assert nodes["n1"].state().runs == 2


async def test_old_deployments_and_a_second_one_under_the_same_number_are_refused(tmp_path: Path) -> None:
    node = await Nodes(tmp_path).up("n1")
    await deploy(node, 1)
    await deploy(node, 2)
    await node.run(made(2)[0])  # the answer to the first request may have been lost
    for old in (made(1, at_ms=5)[0], made(2, at_ms=5)[0]):
        with pytest.raises(RefusedCode, match="must be above 2, which dora deployed"):
            await node.run(old)
    with pytest.raises(RefusedCode, match="act=check was signed, and not act=run"):
        await node.run(made(3, "check")[0])
    with pytest.raises(RefusedCode, match=r"shop-1.0-py3-none-any.whl is not on the nodes any more"):
        await node.run(made(3)[0])
    assert node.state().number == 2


async def test_nodes_that_got_two_deployments_of_one_number_agree_on_the_later_one(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    one = nodes.start("n1")
    other = nodes.start("n2")
    await deploy(one, 1, at_ms=10, by="ann")
    await deploy(other, 1, at_ms=20, by="bob")
    nodes |= {"n1": one, "n2": other}
    await asyncio.gather(follow(one), follow(other))
    for _ in range(2):
        await one._learn_from("n2")
        await other._learn_from("n1")
    assert one.state().signed[0] == other.state().signed[0] == made(1, at_ms=20, by="bob")[0]


async def test_tasks_of_unknown_handlers_wait_while_code_is_about_to_change_and_after_a_way_back(
    tmp_path: Path,
) -> None:
    node = await Nodes(tmp_path).up("n1")
    assert not node.expects("shop.new")
    await deploy(node, 1)
    assert node.expects("shop.new")
    await follow(node)
    assert not node.expects("shop.new")
    await deploy(node, 2, back_to=0, awaited=("shop.new",))
    await follow(node)
    assert (node.expects("shop.new"), node.expects("shop.other")) == (True, False)


async def test_tasks_of_code_whose_key_was_withdrawn_wait_until_it_is_deployed_again(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    node = await nodes.up("n1")
    await deploy(node, 1)
    await follow(node)
    node = nodes.start("n1", b"another key".ljust(32))
    await node.begin()
    assert (node.runs, node.expects("shop.new")) == (None, True)
    assert node.state().trouble.startswith("shop-1.0 does not run any more, because deploy_keys has no key")
    node = nodes.start("n1", b"another key".ljust(32), PUBLIC)
    await node.begin()
    assert (node.state().runs, node.expects("shop.new"), node.state().trouble) == (1, False, "")


async def test_a_node_with_a_new_python_gives_advice_that_lets_it_start(tmp_path, monkeypatch):
    nodes = Nodes(tmp_path)
    node = await nodes.up("n1")
    await deploy(node, 1)
    await follow(node)
    nodes.clear()

    async def up_with_new_python() -> Deployer:
        with monkeypatch.context() as patched:
            patched.setattr("packaging.tags.sys_tags", lambda: [Tag("cp399", "cp399", "any")])
            return await nodes.up("n1")

    with pytest.raises(
        RefusedCode, match=r"another platform.* in the old one, and run `oncekeeper deploy --inst"
    ):
        await up_with_new_python()
    node = await nodes.up("n1")
    for act in ("check", "run"):
        signed = sign(Deployment(cluster_id=CLUSTER, number=2, act=act, wheels=(), by="dora", at_ms=0), KEY)
        await (node.check(signed, {}, "") if act == "check" else node.run(signed))
    await follow(node)
    nodes.clear()
    assert (await up_with_new_python()).state().code == "as installed"
