"""Certificates and keys work however they were saved or pasted, or the error names the cause."""

from __future__ import annotations

import base64
import re
import ssl
import textwrap

import pytest
from cryptography.hazmat.primitives import serialization

from oncekeeper.cli.deploy import deployer, read_signing_key
from oncekeeper.connection.discovery import inline_ca, tls_context
from oncekeeper.connection.pem_files import pem_of
from oncekeeper.node.cluster import certs
from oncekeeper.node.cluster.config import ConfigError, load_config
from oncekeeper.node.cluster.directory import change_shared, create
from oncekeeper.node.cluster.files import CertFiles
from oncekeeper.node.cluster.tls import load_tls
from oncekeeper.text.text_files import BadText

SAVED = {
    "with a mark": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "by PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "old line ends": lambda text: text.replace("\n", "\r").encode(),
    "out of YAML": lambda text: textwrap.indent(text, "    ").encode(),
    "out of JSON": lambda text: text.replace("\n", "\\n").encode(),
    "in one line": lambda text: text.replace("\n", " ").encode(),
    "with a title": lambda text: f"# für n1\n```\n{text}```".encode("cp1252"),
}


@pytest.fixture
def cluster(tmp_path):
    made = create(tmp_path / "d", nodes=1, app="shop:app", app_dir=tmp_path)
    if not (files := CertFiles(made.certs_dir)).authority.exists():
        certs.make_all(files, made.cluster_id, {"n1": []}, days=100)
    return change_shared(made.dir, {"tls": True, "http_tls": True})


def authority() -> bytes:
    return next(each for each in certs.new_authority("d" * 32, 10) if isinstance(each, bytes))


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_certificates_and_keys_may_be_saved_in_any_way(cluster, save):
    files = CertFiles(cluster.certs_dir)
    signing = cluster.certs_dir / "deploy.key"
    deployer(signing)
    files.authority.write_bytes(files.authority.read_bytes() + authority())

    def all_read():
        tls = load_tls(load_config(cluster.config_path("n1"), env={}))
        return (
            (tls.hosts, tls.expires_s, tls.http_peers["n2"].get_ca_certs()),
            certs.describe(files),
            certs.signer_text(files),
            inline_ca(files.authority),
            read_signing_key(signing).private_bytes_raw(),
        )

    clean = all_read()
    assert len(clean[0][2]) == 2
    for file in cluster.certs_dir.iterdir():
        file.write_bytes(save(file.read_text()))
    assert all_read() == clean


def test_a_python_without_memfd_create_reads_such_files_too(cluster, monkeypatch):
    """That of conda-forge lacks it."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    config = load_config(cluster.config_path("n1"), env={})
    clean = load_tls(config).expires_s
    for file in cluster.certs_dir.iterdir():
        file.write_bytes(SAVED["by PowerShell"](file.read_text()))
    assert load_tls(config).expires_s == clean


def test_joined_files_have_all_their_certificates_but_not_one_in_a_comment():
    one, two, three, old = (authority() for _ in range(4))
    commented = textwrap.indent(old.decode(), "# ").encode()
    joined = one.rstrip() + b"\xef\xbb\xbf" + two + commented + SAVED["out of YAML"](three.decode())
    assert pem_of(joined, "CERTIFICATE") == one + two + three


def test_the_variable_may_have_the_output_of_base64():
    one = authority()
    found = tls_context("base64:" + base64.encodebytes(one).decode()).get_ca_certs(binary_form=True)
    assert found == [ssl.PEM_cert_to_DER_cert(one.decode())]


@pytest.mark.parametrize(("spoil", "cause"), [
    (lambda pem: b"", "the file is empty"),
    (lambda pem: ssl.PEM_cert_to_DER_cert(pem.decode()), "the file is binary"),
    (lambda pem: base64.b64encode(pem), "no line begins with -----BEGIN"),
    (lambda pem: b"\n" + pem[:200] + b"\n" + pem, "the certificate in line 2 is cut off"),
    (lambda pem: pem[:100] + "…".encode() + pem[200:], "the certificate in line 1 was changed"),
    (lambda pem: pem.replace(b"CERTIFICATE", b"CERTIFICATE REQUEST"), "has a block CERTIFICATE REQUEST instead"),
])  # fmt: skip
def test_a_wrong_certificate_is_refused_with_its_cause(spoil, cause):
    with pytest.raises(BadText, match=re.escape(cause)):
        pem_of(spoil(authority()), "CERTIFICATE")


@pytest.mark.parametrize("form", ["PKCS8", "TraditionalOpenSSL"])
def test_a_node_names_a_passphrase_and_does_not_ask_for_it(cluster, form):
    file = CertFiles(cluster.certs_dir).key("n1")
    locked = serialization.BestAvailableEncryption(b"x")
    form = getattr(serialization.PrivateFormat, form)
    file.write_bytes(certs.read_key(file).private_bytes(serialization.Encoding.PEM, form, locked))
    with pytest.raises(ConfigError, match=r"n1\.key: .* has a passphrase"):
        load_tls(load_config(cluster.config_path("n1"), env={}))
