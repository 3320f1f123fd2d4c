"""ONCEKEEPER_CA may have the certificate itself."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper import NoCluster
from oncekeeper.connection.discovery import inline_ca, tls_context
from oncekeeper.node.cluster.certs import make_all
from oncekeeper.node.cluster.files import CertFiles


def test_the_certificate_in_the_variable_counts_like_the_file(tmp_path: Path) -> None:
    make_all(CertFiles(tmp_path / "certs"), "ab" * 16, {"n1": ()}, days=9)
    file = str(tmp_path / "certs" / "ca.pem")
    inline = inline_ca(file)
    assert "\n" not in inline
    assert tls_context(inline).get_ca_certs() == tls_context(file).get_ca_certs() != []


@pytest.mark.parametrize("value", ["base64:", "base64:?", "base64:AAAA"])
def test_what_is_no_certificate_is_refused_by_the_name_of_the_variable(value: str) -> None:
    with pytest.raises(NoCluster, match="ONCEKEEPER_CA: what follows base64: is no certificate"):
        tls_context(value)


def test_a_file_that_is_no_certificate_is_named(tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_text("nothing")
    with pytest.raises(NoCluster, match=r"ca\.pem: no certificate in PEM"):
        tls_context(str(tmp_path / "ca.pem"))
    with pytest.raises(NoCluster, match=r"gone\.pem: No such file"):
        tls_context(str(tmp_path / "gone.pem"))
