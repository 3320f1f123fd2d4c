"""How a client finds its cluster, and what it says if there is none."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper import Client, NoCluster
from oncekeeper.connection.discovery import find_cluster
from tests.support.log_cluster import data_directory


def test_the_cluster_is_found_by_argument_then_environment_then_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two, default = (
        data_directory(tmp_path / name, ["127.0.0.1:1"]) for name in ("a", "b", "oncekeeper-data")
    )
    monkeypatch.chdir(tmp_path)
    assert find_cluster(one, {"ONCEKEEPER_CLUSTER": str(two)}).directory == one
    assert find_cluster(None, {"ONCEKEEPER_CLUSTER": str(two)}).directory == two
    assert find_cluster(None, {}).directory == default
    found = find_cluster("http://a:1, http://b:2/", {"ONCEKEEPER_TOKEN": "t"})
    assert (found.urls, found.token, found.directory) == (("http://a:1", "http://b:2"), "t", None)


def test_an_https_address_needs_no_port() -> None:
    """It gets none, because some load balancers find no route for `Host: NAME:443`."""
    found = find_cluster("https://tasks.example.com/, https://[::1]", {"ONCEKEEPER_TOKEN": "t"})
    assert found.urls == ("https://tasks.example.com", "https://[::1]")
    assert found.addresses == ["tasks.example.com", "[::1]"]


@pytest.mark.parametrize(
    "text", ["https://a:", "http://a", "http://a:x", "https://:1", "http://a:1,b:2", "http://a:99999"]
)
def test_an_address_that_is_none_is_named(text: str) -> None:
    with pytest.raises(NoCluster, match="must be http://HOST:PORT"):
        find_cluster(text, {"ONCEKEEPER_TOKEN": "t"})


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://shop:hunter2@db/shop",
        "postgresql+psycopg://db/shop?password=hunter2",
        '"postgres://shop:hunter2@db/shop"',
    ],
)
def test_the_url_of_postgresql_names_a_cluster_that_does_not_show_its_password(url: str) -> None:
    found = find_cluster(None, {"ONCEKEEPER_CLUSTER": url})
    assert found.database.endswith("db/shop")
    assert "hunter2" not in f"{found} {found!r}"


@pytest.mark.parametrize(
    "url", ["jdbc:postgresql://db/shop?password=hunter2", "redis://:hunter2@cache:6379/0"]
)
def test_another_url_is_refused_with_the_remedy_and_without_its_password(url: str) -> None:
    with pytest.raises(NoCluster, match=r"ONCEKEEPER_CLUSTER is a URL .*cluster env.*submit_in") as caught:
        find_cluster(None, {"ONCEKEEPER_CLUSTER": url})
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("quote", ["'", '"'])
@pytest.mark.parametrize("name", ["ONCEKEEPER_CLUSTER", "ONCEKEEPER_TOKEN", "ONCEKEEPER_CA"])
def test_a_variable_may_stand_in_quotes_and_a_single_quote_is_named(name: str, quote: str) -> None:
    environ = {"ONCEKEEPER_CLUSTER": "https://a:1", "ONCEKEEPER_TOKEN": "hunter2", "ONCEKEEPER_CA": "ca.pem"}
    assert find_cluster(None, environ | {name: quote + environ[name] + quote}) == find_cluster(None, environ)
    with pytest.raises(NoCluster, match=f"^{name} .* quotation mark") as caught:
        find_cluster(None, environ | {name: quote + environ[name]})
    assert environ[name] not in str(caught.value)


@pytest.mark.parametrize("text", ["tasks.example.com:8400", "10.0.0.1:1, 10.0.0.2:1", "[::1]:1"])
def test_addresses_without_a_scheme_are_not_taken_for_a_missing_directory(text: str) -> None:
    with pytest.raises(NoCluster, match="must begin with https://"):
        find_cluster(None, {"ONCEKEEPER_CLUSTER": text})


def test_addresses_need_a_token() -> None:
    with pytest.raises(NoCluster, match="must stand in ONCEKEEPER_TOKEN"):
        find_cluster("http://a:1", {})


@pytest.mark.parametrize(
    ("name", "content", "text"),
    [
        ("cluster.json", None, r"cluster\.json does not exist: name a cluster .* or make one with"),
        ("cluster.json", "{", r"cluster\.json: "),
        ("cluster.json", '{"format": 2}', r"cluster\.json: format is 2, this version reads 1"),
        ("cluster.json", "{}", "format is no number"),
        ("cluster.json", '{"format": 1, "cluster_id": "c", "nodes": {"n1": {}}}', "missing required field"),
        ("secret", None, "secret does not exist"),
        ("secret", "xyz", "must hold 32 bytes in hexadecimal digits"),
        ("secret", "ab", "must hold 32 bytes"),
    ],
)
def test_a_directory_that_is_no_cluster_says_why(
    tmp_path: Path, name: str, content: str | None, text: str
) -> None:
    directory = data_directory(tmp_path / "d", ["127.0.0.1:1"])
    if content is None:
        (directory / name).unlink()
    else:
        (directory / name).write_text(content)
    with pytest.raises(NoCluster, match=text):
        Client(directory)
