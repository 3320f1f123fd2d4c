"""The files in deploy/ are what Kubernetes, Compose and systemd understand, and leave nodes the time to stop.

What has run of these files, here or elsewhere, and what has not:

- The unit ran under systemd 252, with ``Restart=always``: a stop during a task, and a restart of a killed
  supervisor. Of ``Restart=on-failure``, only the exit codes are tested.
- The steps of the Dockerfile ran without Docker, and so did the nodes as compose.yaml starts them: as user 10001,
  without capabilities, on a read-only file system.
- The nodes' manifests ran on the API server, controllers and scheduler of Kubernetes 1.34: placement, a rolling
  update, and the refusal of a second eviction. The workers' manifests did not. Tests run the pods' commands and
  probes as processes.
- diskless.yaml is only validated. A test runs the line of the Procfile, but not on Heroku.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import kubernetes_validate
import pytest
import yaml

from oncekeeper.connection.discovery import find_cluster, inline_ca, role_token
from oncekeeper.log.plugins import ring_of
from oncekeeper.node.cluster.addresses import ConfigError
from oncekeeper.node.cluster.containers import write_files
from oncekeeper.node.cluster.settings import NodeConfig
from oncekeeper.node.cluster.supervisor import SETTLE_S_MAX
from tests.support.key_files import ONE, write_keys
from tests.support.pods import DEPLOY, KUBERNETES, SERVICES, manifest, stateful_set, variables_in, worker_pod

COMPOSE = DEPLOY / "docker" / "compose.yaml"
UNIT = DEPLOY / "systemd" / "oncekeeper.service"
DOCKERFILE = DEPLOY / "docker" / "Dockerfile"
PAGE = DEPLOY.parent / "docs" / "operate/services.md"


def manifests() -> list[dict[str, Any]]:
    """Those of Kubernetes itself. It has no schema of KEDA's kinds."""
    files = "oncekeeper.yaml", "workers.yaml"
    return [each for file in files for each in yaml.safe_load_all((KUBERNETES / file).read_text())]


def examples() -> list[str]:
    """The YAML in docs/operate/services.md: a service for Compose, and a pod's specification."""
    return re.findall(r"^```yaml\n(.*?)^```", PAGE.read_text(), re.M | re.S)


@pytest.mark.parametrize("version", ["1.31", "1.37"])
def test_kubernetes_knows_every_field(version: str) -> None:
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "web"},
        "spec": yaml.safe_load(examples()[1]),
    }
    diskless = [
        yaml.safe_load((KUBERNETES / name).read_text()) for name in ("diskless.yaml", "diskless-metrics.yaml")
    ]
    for each in (*manifests(), pod, *diskless):
        kubernetes_validate.validate(each, version, strict=True)
    misspelled = stateful_set()
    misspelled["spec"]["template"]["spec"]["terminationGracePeriod"] = 60
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(misspelled, version, strict=True)


def test_the_secret_has_all_files_but_the_key_of_the_authority(tmp_path: Path) -> None:
    listed = yaml.safe_load((KUBERNETES / "kustomization.yaml").read_text())["secretGenerator"][0]["files"]
    replicas = range(stateful_set()["spec"]["replicas"])
    hosts = [f"oncekeeper-{each}.oncekeeper" for each in replicas]
    cluster = write_files(tmp_path / "files", hosts, "letters:app", {})
    assert list(cluster.peers) == [f"oncekeeper-{each}" for each in replicas]
    written = {f"cluster/{each.name}" for each in cluster.dir.iterdir()}
    assert written - set(listed) == {"cluster/ca.key"}
    assert set(listed) <= written
    ring = f"file:{write_keys(tmp_path / 'ring', ONE)}"
    encrypted = write_files(tmp_path / "encrypted", hosts, "letters:app", {"encryption_keys": ring})
    assert {each.name for each in encrypted.dir.iterdir()} - {Path(each).name for each in written} == {
        "task-keys"
    }
    log = find_cluster(encrypted.dir).log
    assert log is not None
    assert ring_of(log).ids


def test_workers_and_autoscaler_get_the_tokens_of_their_roles_and_reach_the_service(tmp_path: Path) -> None:
    cluster = write_files(tmp_path / "cluster", ["oncekeeper-0.oncekeeper"], "letters:app", {}, SERVICES)
    service = manifest("workers.yaml", "Service")
    assert service["spec"]["selector"] == stateful_set()["spec"]["selector"]["matchLabels"]
    name = service["metadata"]["name"]
    port = service["spec"]["ports"][0]["port"]
    for role in ("worker", "metrics"):
        file = cluster.dir / f"{role}.env"
        assert (file.stat().st_mode & 0o777, variables_in(file)) == (0o600, {
            "ONCEKEEPER_CLUSTER": f"https://{name}:{port}",
            "ONCEKEEPER_TOKEN": role_token(find_cluster(cluster.dir).token, role),
            "ONCEKEEPER_CA": inline_ca(cluster.dir / "ca.pem"),
        })  # fmt: skip
    assert worker_pod()["containers"][0]["env"][0]["value"] == f"https://{name}:{port}"
    scaled = manifest("autoscaler.yaml", "ScaledObject")["spec"]
    assert urlsplit(scaled["triggers"][0]["metadata"]["url"]).netloc == f"{name}.default.svc:{port}"
    assert scaled["scaleTargetRef"]["name"] == manifest("workers.yaml", "Deployment")["metadata"]["name"]
    assert worker_pod()["volumes"] == [{"name": "tmp", "emptyDir": {}}]


def test_a_service_that_is_no_host_name_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="'https://api:8001' must be an IP address or a DNS name"):
        write_files(
            tmp_path / "cluster", ["oncekeeper-0.oncekeeper"], "letters:app", {}, ["https://api:8001"]
        )
    assert list(tmp_path.iterdir()) == []


@pytest.mark.skipif(not shutil.which("kubectl"), reason="there is no kubectl")
@pytest.mark.parametrize("wanted", [(), ("workers",), ("workers", "autoscaler")], ids=repr)
def test_each_secret_that_a_manifest_names_is_generated(tmp_path: Path, wanted: tuple[str, ...]) -> None:
    shutil.copytree(KUBERNETES, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("cluster"))
    hosts = [f"oncekeeper-{each}.oncekeeper" for each in range(3)]
    write_files(tmp_path / "cluster", hosts, "letters:app", {}, SERVICES if wanted else ())
    file = tmp_path / "kustomization.yaml"
    for word in wanted:
        file.write_text(re.sub(rf"^  # (- .* # {word})$", r"  \1", file.read_text(), flags=re.M))
    made = subprocess.run(
        ["kubectl", "kustomize", tmp_path], capture_output=True, text=True, check=True
    ).stdout
    found = list(yaml.safe_load_all(made))
    secrets = {each["metadata"]["name"]: each["data"] for each in found if each["kind"] == "Secret"}
    used = re.findall(r"key: (ONCEKEEPER_\w+)\n +name: (\S+)", made)
    assert (len(secrets), len(used)) == (1 + len(wanted), [0, 2, 3][len(wanted)])
    assert [(name, key) for key, name in used if key not in secrets.get(name, ())] == []
    assert set(re.findall(r"image: (\S+)", made)) == {"registry.example/letters:1"}


@pytest.fixture(scope="module")
def compose() -> str:
    found = subprocess.run(
        [DEPLOY.parent / "tools" / "get-compose"], capture_output=True, text=True, check=False
    )
    assert found.returncode == 0, found.stderr
    return found.stdout.strip()


@pytest.mark.nightly
def test_compose_knows_every_field(tmp_path: Path, compose: str) -> None:
    def complaints(text: str) -> str:
        file = tmp_path / "compose.yaml"
        file.write_text(text)
        return subprocess.run([compose, file], capture_output=True, text=True, check=False).stderr

    text = COMPOSE.read_text()
    assert complaints(text) == ""
    whole = yaml.safe_load(text)
    whole["services"] |= yaml.safe_load(examples()[0])["services"]
    assert complaints(yaml.safe_dump(whole)) == ""
    assert "stop_period" in complaints(text.replace("stop_grace_period", "stop_period"))


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="there is no systemd-analyze")
def test_systemd_knows_every_setting(tmp_path: Path) -> None:
    def complaints(text: str) -> str:
        # systemd wants the program to be there.
        copy = tmp_path / UNIT.name
        copy.write_text(re.sub(r"(?<=^ExecStart=)\S+", sys.executable, text, flags=re.M))
        told = subprocess.run(
            ["systemd-analyze", "verify", "--man=no", copy], capture_output=True, text=True, check=False
        )
        return "".join(line for line in told.stderr.splitlines() if UNIT.name in line)

    assert complaints(UNIT.read_text()) == ""
    assert "KillMod" in complaints(UNIT.read_text().replace("KillMode", "KillMod"))


def test_nobody_kills_a_node_that_still_drains() -> None:
    service = yaml.safe_load(COMPOSE.read_text())["services"]["oncekeeper"]
    patience_s = {
        "Kubernetes": stateful_set()["spec"]["template"]["spec"]["terminationGracePeriodSeconds"],
        "Compose": 60 * int(service["stop_grace_period"].removesuffix("m")),
        "systemd": int(re.findall(r"^TimeoutStopSec=(\d+)$", UNIT.read_text(), re.M)[0]),
    }
    # The supervisor waits for this time, then kills the node, and needs a moment to end itself.
    drain_s = NodeConfig.__dataclass_fields__["drain_ms_max"].default / 1000 + SETTLE_S_MAX
    assert {name: each for name, each in patience_s.items() if each < drain_s + 10} == {}


def test_nobody_kills_a_worker_that_still_drains() -> None:
    service = yaml.safe_load(COMPOSE.read_text())["services"]["worker"]
    command = worker_pod()["containers"][0]["args"]
    assert service["command"] == command
    patience_s = worker_pod()["terminationGracePeriodSeconds"], 60 * int(service["stop_grace_period"][:-1])
    assert min(patience_s) >= int(command[command.index("--drain") + 1]) + 30


def test_the_shared_writer_does_not_take_a_worker_for_the_nodes_user() -> None:
    services = yaml.safe_load(COMPOSE.read_text())["services"]
    assert (services["oncekeeper"].get("user"), services["worker"]["user"]) == (None, "nobody")


def test_the_image_has_the_user_of_the_pods_and_all_folders_of_the_package() -> None:
    pod = stateful_set()["spec"]["template"]["spec"]["securityContext"]
    assert re.findall(r"^USER (\d+)$", DOCKERFILE.read_text(), re.M) == [str(pod["runAsUser"])]
    sent = set(re.findall(r"^!(\w+)$", (DEPLOY / "docker" / "Dockerfile.dockerignore").read_text(), re.M))
    package = DEPLOY.parent / "oncekeeper"
    links = {each.readlink().name for each in package.iterdir() if each.is_symlink()}
    assert {package.name, *links} <= sent
