"""`certs renew` and `certs install`, on the files of two machines."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from oncekeeper.node.cluster import renewal
from oncekeeper.node.cluster.certs import count_authorities, hosts_of, issue
from oncekeeper.node.cluster.config import ConfigError, load_config
from oncekeeper.node.cluster.directory import ClusterDirectory, create, make_home, open_cluster
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.node.cluster.tls import _try_out, load_tls
from tests.support.cli_shop import ask_nodes


def machines(folder: Path) -> tuple[ClusterDirectory, ClusterDirectory]:
    log = {"log": "postgresql://127.0.0.1/shop"}
    first = create(
        folder / "1", hosts=["127.0.26.1", "127.0.26.2"], app="a:app", app_dir=folder, log_settings=log
    )
    shutil.copytree(first.dir, folder / "2", ignore=shutil.ignore_patterns("n1*", "ca.key"))
    make_home(folder / "2", "n2", {}, is_new=True)
    return first, open_cluster(folder / "2")


def certs(machine: ClusterDirectory, *words: str) -> str:
    """Returns the error, or "" if the command has succeeded."""
    code, out, error = ask_nodes("certs", *words, "--dir", str(machine.dir))
    return out + error if code else ""


def parcel(first: ClusterDirectory) -> str:
    return str(first.certs_dir / "outgoing" / "n2.certs")


def link(*both: ClusterDirectory) -> None:
    """Raises an error if one of the nodes would refuse the other."""
    loaded = [(each.here[0], load_tls(load_config(each.config_path(each.here[0])))) for each in both]
    for (node, client), (_, server) in (loaded, loaded[::-1]):
        _try_out(server.link_server, client.link_client, node, both[0].cluster_id)


@pytest.mark.nightly
def test_the_nodes_accept_each_other_at_each_moment_while_the_authority_is_replaced(tmp_path):
    first, second = machines(tmp_path)
    old = (first.certs_dir / "ca.pem").read_text()
    assert [certs(first, "renew", "--hosts", "n2=shop.example"), certs(second, "install", parcel(first))] == [
        "",
        "",
    ]
    for step in ("trust", "trust", "keep", "use", "use", "only", "only"):
        assert certs(first, "renew", "--authority", step, "--force") == ""
        link(first, second)
        assert certs(second, "install", parcel(first)) == ""
        link(first, second)
    files = CertFiles(second.certs_dir)
    assert (count_authorities(files), old in files.authority.read_text()) == (1, False)
    assert {"127.0.26.2", "shop.example"} <= set(hosts_of(files, "n2"))


def test_a_step_that_would_cut_a_node_off_is_refused(tmp_path, monkeypatch):
    first, second = machines(tmp_path)
    assert "has no ca.key" in certs(second, "renew")
    assert "--authority trust" in certs(first, "renew", "--authority", "use", "--force")
    assert certs(first, "renew", "--authority", "trust") == ""
    assert "--authority use" in certs(first, "renew", "--authority", "only", "--force")
    shown = (first.certs_dir / "n1.pem").read_text()
    monkeypatch.setattr("ssl.get_server_certificate", lambda *_, **__: shown)
    assert "(n2: it runs with a former certificate)" in certs(first, "renew", "--authority", "use")
    assert (first.certs_dir / renewal.NEXT_KEY).exists()


def test_a_lost_authority_is_replaced_at_once(tmp_path):
    first, second = machines(tmp_path)
    (first.certs_dir / "ca.key").unlink()
    assert [certs(first, "renew", "--authority", "now"), certs(second, "install", parcel(first))] == ["", ""]
    link(first, second)


def test_files_for_another_node_or_cluster_are_not_installed(tmp_path):
    first, second = machines(tmp_path / "a")
    stranger, _ = machines(tmp_path / "b")
    assert [certs(first, "renew"), certs(stranger, "renew")] == ["", ""]
    before = {path: path.read_bytes() for path in second.certs_dir.iterdir()}
    assert "this machine has n1" in certs(first, "install", parcel(first))
    assert "nothing was changed" in certs(second, "install", parcel(stranger))
    assert "is no file of" in certs(second, "install", str(first.certs_dir / "ca.pem"))
    assert {path: path.read_bytes() for path in second.certs_dir.iterdir()} == before


def test_a_node_refuses_a_certificate_without_its_address(tmp_path):
    first, _ = machines(tmp_path)
    issue(CertFiles(first.certs_dir), first.cluster_id, "n1", [], replace=True)
    with pytest.raises(ConfigError, match=r"not for 127\.0\.26\.1.*certs renew --hosts n1=127\.0\.26\.1"):
        load_tls(load_config(first.config_path("n1")))


def test_the_second_machine_shows_the_settings_of_its_own_node(tmp_path):
    _, second = machines(tmp_path)
    code, out, _ = ask_nodes("config", "show", "--dir", str(second.dir))
    assert (code, '"n2"' in out.partition("cluster_id")[0]) == (0, True)
