"""Deployed code: who may sign it, which wheels are refused, and what a node keeps."""

from __future__ import annotations

import io
import stat
import zipfile
from base64 import b64encode
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from oncekeeper.cli import preparing
from oncekeeper.cli.deploy import way_back
from oncekeeper.cli.output import CliError
from oncekeeper.node.cluster import bundles
from oncekeeper.node.cluster.bundles import (
    BundleStore,
    Deployment,
    RefusedCode,
    Signed,
    WheelFile,
    deployed_code,
    read_public_keys,
    sign,
    unpack,
    verify,
)
from oncekeeper.node.cluster.config import ConfigError
from oncekeeper.node.cluster.directory import create

KEY = Ed25519PrivateKey.generate()
STRANGER = Ed25519PrivateKey.generate()
PUBLIC = KEY.public_key().public_bytes_raw()
CLUSTER = "c" * 32
SHOP = "shop-1.0-py3-none-any.whl"


def deployment(number: int = 1, wheels: tuple[WheelFile, ...] = (), **more: Any) -> Deployment:
    fields = {"cluster_id": CLUSTER, "act": "run", "by": "dora", "at_ms": 0} | more
    return Deployment(number=number, wheels=wheels, **fields)


def wheel(files: Mapping[str | zipfile.ZipInfo, str], packing: int = zipfile.ZIP_STORED) -> bytes:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", packing) as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return content.getvalue()


def test_only_what_an_accepted_key_has_signed_for_this_cluster_counts() -> None:
    signed = sign(deployment(), KEY)
    assert verify(signed, [PUBLIC], CLUSTER) == deployment()
    changed = Signed(signed.text.replace(b"dora", b"eve!"), signed.signature)
    for wrong in (sign(deployment(), STRANGER), changed, Signed(signed.text, b"short")):
        with pytest.raises(RefusedCode, match="signature: no key in deploy_keys has signed this code"):
            verify(wrong, [PUBLIC], CLUSTER)
    with pytest.raises(RefusedCode, match="signature"):
        verify(signed, [], CLUSTER)
    with pytest.raises(RefusedCode, match=r"was signed for the cluster cccc.* and this one is dddd"):
        verify(signed, [PUBLIC], "d" * 32)


def test_a_signature_for_a_trial_lets_nothing_run(tmp_path: Path) -> None:
    store = BundleStore(tmp_path, [PUBLIC], CLUSTER)
    with pytest.raises(RefusedCode, match="act=check was signed, and not act=run"):
        store.verify(sign(deployment(act="check"), KEY), "run")


@pytest.mark.parametrize(
    "text",
    ["nonsense", b64encode(b"too short").decode(), f"{b64encode(PUBLIC).decode()},x"],
    ids=["no base64", "too short", "a second one"],
)
def test_a_wrong_public_key_is_an_error_of_the_setting(text: str) -> None:
    with pytest.raises(
        ConfigError, match=r"deploy_keys: .* must be a key as `oncekeeper certs deployer` prints it"
    ):
        read_public_keys(text)


def link(name: str) -> zipfile.ZipInfo:
    entry = zipfile.ZipInfo(name)
    entry.external_attr = (stat.S_IFLNK | 0o777) << 16
    return entry


PACKED = wheel({"shop.py": "x" * 100}, zipfile.ZIP_DEFLATED)
BEGIN = 30 + len("shop.py")  # of what is packed
BAD_WHEELS: list[tuple[str, bytes, str]] = [
    (SHOP, wheel({"../evil.py": ""}), "'../evil.py' leads out of the wheel"),
    (SHOP, wheel({"/etc/evil.py": ""}), "'/etc/evil.py' leads out of the wheel"),
    (SHOP, wheel({"shop-1.0.data/purelib/../../evil.py": ""}), "leads out of the wheel"),
    (SHOP, wheel({"shop\\..\\evil.py": ""}), "leads out of the wheel"),
    (SHOP, wheel({link("shop/secret.py"): "/etc/passwd"}), "'shop/secret.py' is a link or a device"),
    (SHOP, wheel({"oncekeeper/__init__.py": ""}), "has a package `oncekeeper`, and the nodes have their own"),
    (SHOP, wheel({"shop.py": "", "shop-1.0.data/purelib/shop.py": ""}), "shop.py is there twice"),
    (SHOP, wheel({"shop.py": "x" * 2000}), "unpacked, the wheels have more than 1000 bytes or 3 files"),
    (SHOP, wheel(dict.fromkeys("abcd", "")), "unpacked, the wheels have more than 1000 bytes or 3 files"),
    (SHOP, b"no zip", "is no wheel, or a damaged one"),
    (SHOP, wheel({"shop.py": "value = 1"}).replace(b"value", b"other", 1), "is no wheel, or a damaged one"),
    (SHOP, PACKED[:BEGIN] + b"\xff\xff" + PACKED[BEGIN + 2 :], "is no wheel, or a damaged one"),
    (
        "shop-1.0-cp311-cp311-win_amd64.whl",
        wheel({}),
        "is for another platform; this machine takes wheels for cp3",
    ),
    ("../shop.whl", wheel({}), "is not the name of a wheel"),
]


@pytest.mark.parametrize(("name", "content", "rule"), BAD_WHEELS)
def test_a_bad_wheel_is_refused_by_name_and_rule(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, content: bytes, rule: str
) -> None:
    monkeypatch.setattr(bundles, "UNPACKED_BYTES_MAX", 1000)
    monkeypatch.setattr(bundles, "FILES_MAX", 3)
    target = tmp_path / "in" / "here"
    target.mkdir(parents=True)
    with pytest.raises(RefusedCode) as error:
        unpack({name: content}, target)
    assert name in str(error.value)
    assert rule in str(error.value)
    assert {path.name for path in tmp_path.rglob("*")} <= {"in", "here", "shop.py", "a", "b", "c"}


def test_a_node_keeps_the_last_deployments_and_their_wheels(tmp_path: Path) -> None:
    store = BundleStore(tmp_path, [PUBLIC], CLUSTER)
    for number in range(1, bundles.KEPT + 3):
        content = wheel({"shop.py": f"version = {number}"})
        file = WheelFile(SHOP, sha256(content).hexdigest())
        with pytest.raises(RefusedCode, match="is not the file that was signed"):
            store.add_wheel(file, b"other")
        store.add_wheel(file, content)
        made = deployment(number, (file,))
        assert (Path(store.code_of(made)) / "shop.py").read_text() == f"version = {number}"
        store.keep(sign(made, KEY), made)
    assert (
        len(list((tmp_path / "wheels").iterdir())) == len(list((tmp_path / "code").iterdir())) == bundles.KEPT
    )

    again = BundleStore(tmp_path, [PUBLIC], CLUSTER)
    assert (again.deployments, again.newest) == (store.deployments, made)
    assert (Path(again.code_of(made)) / "shop.py").exists()
    again.wheel_path(file.sha256).write_bytes(b"half")
    assert again.lacks(made) == [file]  # another node has it
    # What only a withdrawn key has signed does not run any more.
    without = BundleStore(tmp_path, [STRANGER.public_key().public_bytes_raw()], CLUSTER)
    assert (without.newest, without.withdrawn, again.withdrawn) == (None, "shop-1.0", "")


def test_the_code_that_runs_is_kept_however_often_newer_code_cannot_start(tmp_path: Path) -> None:
    store = BundleStore(tmp_path, [PUBLIC], CLUSTER)

    def kept(number: int) -> list[int]:
        store.keep(sign(deployment(number), KEY), deployment(number))
        return [each.number for each in store.deployments]

    kept(1)
    store.note_run(1)
    for number in range(2, 2 * bundles.KEPT):
        assert kept(number)[-1] == 1
    assert len(store.deployments) == bundles.KEPT
    store.note_run(number)
    assert 1 not in kept(number + 1)


def test_a_restart_knows_whether_the_nodes_need_the_installed_application(tmp_path: Path) -> None:
    assert deployed_code(tmp_path, [PUBLIC], CLUSTER) is None
    store = BundleStore(tmp_path / bundles.DEPLOYED, [PUBLIC], CLUSTER)
    made = deployment(1, (WheelFile(SHOP, "0" * 64),))
    store.keep(sign(made, KEY), made)
    assert deployed_code(tmp_path, [PUBLIC], CLUSTER) == made
    assert deployed_code(tmp_path, [], CLUSTER) is None, "its key was withdrawn"
    store.keep(sign(deployment(2), KEY), deployment(2))
    assert deployed_code(tmp_path, [PUBLIC], CLUSTER) is None, "somebody went back to it"


def test_deployed_code_has_a_name_for_people() -> None:
    both = tuple(WheelFile(name, "0" * 64) for name in (SHOP, "stripe-12.1-py3-none-any.whl"))
    assert deployment(wheels=both).code == "shop-1.0, stripe-12.1"
    assert replace(deployment(), back_to=0).code == "as installed"


def test_each_way_back_goes_one_further_and_never_to_what_was_given_up() -> None:
    known: list[Deployment] = []
    ran = []
    never_ran = 5
    for step in ("new", "new", "bad", "back", "bad", "new", "back", "back", "back"):
        has_run = set(range(20)) - {never_ran}
        back_to, wheels = way_back(known, has_run) if step == "back" else (None, ())
        known.insert(0, deployment(len(known) + 1, wheels, back_to=back_to))
        ran.append(known[0].origin)
    assert ran == [1, 2, 3, 2, 5, 6, 2, 1, 0]
    with pytest.raises(
        CliError, match="there is no way back: the nodes run the application as it is installed"
    ):
        way_back(known, has_run)
    with pytest.raises(CliError, match="the nodes keep only the last 1 deployments"):
        way_back([deployment(7)], {7})


@pytest.mark.parametrize(("name", "is_said"), [(SHOP, True), ("shop-1.0-cp39-cp39-linux_x86_64.whl", False)])
def test_a_start_suggests_a_deploy_only_if_the_nodes_can_start(tmp_path, monkeypatch, capsys, name, is_said):
    cluster = create(tmp_path / "data", nodes=1, app="shop:app", app_dir=tmp_path)
    monkeypatch.setattr(preparing, "read_public_keys", lambda _: [PUBLIC])
    made = deployment(1, (WheelFile(name, "0" * 64),), cluster_id=cluster.cluster_id)
    BundleStore(cluster.node_dir("n1") / bundles.DEPLOYED, [PUBLIC], cluster.cluster_id).keep(
        sign(made, KEY), made
    )
    assert preparing.have_deployed_code(cluster)
    assert ("oncekeeper deploy --installed" in capsys.readouterr().err) == is_said
