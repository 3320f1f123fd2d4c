"""Runs the pods of deploy/kubernetes as processes: the same command, variables, files, probes and signals."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import yaml

from oncekeeper.node.cluster.containers import write_files
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.programs import run_program

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
KUBERNETES = DEPLOY / "kubernetes"
SESSION_MS = 3500


SERVICES = ("oncekeeper-api", "oncekeeper-api.default.svc")


def manifest(file: str, kind: str) -> dict[str, Any]:
    found = yaml.safe_load_all((KUBERNETES / file).read_text())
    return next(each for each in found if each["kind"] == kind)


def stateful_set() -> dict[str, Any]:
    return manifest("oncekeeper.yaml", "StatefulSet")


def worker_pod() -> dict[str, Any]:
    return manifest("workers.yaml", "Deployment")["spec"]["template"]["spec"]


def variables_in(file: Path) -> dict[str, str]:
    return dict(line.split("=", 1) for line in file.read_text().splitlines())


class Pods:
    """What needs a container is replaced: the paths of the volumes, and the pods' own addresses."""

    def __init__(
        self, folder: Path, app: str, log: str, session_ms: int = SESSION_MS, **settings: object
    ) -> None:
        """``folder`` holds the application, as the image does."""
        self.folder = folder
        self.files = folder / "cluster"
        self._container = stateful_set()["spec"]["template"]["spec"]["containers"][0]
        self.names = [f"oncekeeper-{number}" for number in range(stateful_set()["spec"]["replicas"])]
        hosts = [f"{name}.oncekeeper" for name in self.names]
        write_files(self.files, hosts, app, {"log": log, **settings}, SERVICES)
        shared = json.loads((self.files / "cluster.json").read_text())
        ports = iter(free_ports(3 * len(self.names)))
        shared["nodes"] = {
            name: {
                "raft": f"127.0.0.1:{next(ports)}",
                "http": f"127.0.0.1:{next(ports)}",
                "wake": next(ports),
            }
            for name in self.names
        }
        shared["session_timeout_ms"] = session_ms
        (self.files / "cluster.json").write_text(json.dumps(shared))
        self.addresses = {name: node["http"] for name, node in shared["nodes"].items()}
        self._raft = {name: node["raft"] for name, node in shared["nodes"].items()}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Pods:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self._processes)

    def output(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def start(self, *names: str) -> None:
        mounted = {each["name"]: each["mountPath"] for each in self._container["volumeMounts"]}
        program, *arguments = self._container["args"]
        command = [Path(sys.executable).with_name(program)]
        command += [each.replace(mounted["cluster"], str(self.files)) for each in arguments]
        for name in names:
            with (self.folder / f"{name}.log").open("ab") as out:
                self._processes[name] = subprocess.Popen(command, stdout=out, stderr=out, env=self._env(name))

    def start_worker(self, name: str, node: str) -> None:
        """Starts a pod of the Deployment. ``node``: the pod to which the Service leads it."""
        (container,) = worker_pod()["containers"]
        secret = variables_in(self.files / "worker.env")
        env = {
            each["name"]: each.get("value") or secret[each["valueFrom"]["secretKeyRef"]["key"]]
            for each in container["env"]
        }
        (self.folder / name).mkdir()
        env |= {"ONCEKEEPER_CLUSTER": f"https://{self.addresses[node]}", "TMPDIR": str(self.folder / name)}
        program, *arguments = container["args"]
        command = [Path(sys.executable).with_name(program), *arguments]
        with (self.folder / f"{name}.log").open("ab") as out:
            self._processes[name] = subprocess.Popen(
                command, stdout=out, stderr=out, cwd=self.folder, env=child_environment() | env
            )

    def exec(self, name: str, *arguments: str) -> tuple[int, str]:
        """Runs `oncekeeper` as `kubectl exec` does. Returns its exit code and what it said."""
        command = [str(Path(sys.executable).with_name("oncekeeper")), *arguments]
        ended = run_program(command, env=self._env(name), expect=None)
        return ended.returncode, ended.stdout + ended.stderr

    def _env(self, name: str) -> dict[str, str]:
        mounted = {each["name"]: each["mountPath"] for each in self._container["volumeMounts"]}
        values = {
            "metadata.name": name,
            "requests.cpu": self._container["resources"]["requests"]["cpu"],
            mounted["cluster"]: str(self.files),
        }
        env = {each["name"]: values[_source(each)] for each in self._container["env"]}
        env |= {"ONCEKEEPER_RAFT": self._raft[name], "ONCEKEEPER_HTTP": self.addresses[name]}
        env |= {"ONCEKEEPER_DATA_DIR": str(self.folder / name), "ONCEKEEPER_APP_DIR": str(self.folder)}
        return child_environment() | env

    def probe(self, name: str, kind: str) -> bool:
        """Asks as the kubelet does. ``kind``: "startup", "liveness" or "readiness"."""
        wanted = self._container[f"{kind}Probe"]["httpGet"]
        headers = {each["name"]: each["value"] for each in wanted["httpHeaders"]}
        assert wanted["scheme"] == "HTTPS"
        unchecked = ssl._create_unverified_context()
        connection = http.client.HTTPSConnection(self.addresses[name], timeout=5, context=unchecked)
        try:
            connection.request("GET", wanted["path"], headers=headers)
            return 200 <= connection.getresponse().status < 400
        except OSError:
            return False
        finally:
            connection.close()

    def backlog(self, name: str) -> Any:
        """Asks as KEDA does, if the Service leads to this pod: by the name in its URL, and with its token.
        Returns the number, or the error."""
        (trigger,) = manifest("autoscaler.yaml", "ScaledObject")["spec"]["triggers"]
        (secret,) = manifest("autoscaler.yaml", "TriggerAuthentication")["spec"]["secretTargetRef"]
        token = variables_in(self.files / "metrics.env")[secret["key"]]
        url = urlsplit(trigger["metadata"]["url"])
        context = ssl.create_default_context(cafile=self.files / "ca.pem")
        host, _, port = self.addresses[name].partition(":")
        with closing(http.client.HTTPConnection(host, int(port))) as connection:
            plain = socket.create_connection((host, int(port)), timeout=60)
            connection.sock = context.wrap_socket(plain, server_hostname=url.hostname)
            connection.request(
                "GET", url.path, headers={"Host": url.netloc, "Authorization": f"Bearer {token}"}
            )
            answer = json.load(connection.getresponse())
        return answer.get(trigger["metadata"]["valueLocation"], answer)

    def terminate(self, name: str) -> None:
        self._processes[name].send_signal(signal.SIGTERM)

    def exit_code(self, name: str) -> int:
        """Waits as long as the kubelet does before it kills."""
        grace_s = stateful_set()["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]
        return self._processes.pop(name).wait(grace_s)

    def kill(self, *names: str) -> None:
        for name in names:
            process = self._processes.pop(name)
            process.kill()
            process.wait()

    def lose_volume(self, name: str) -> None:
        shutil.rmtree(self.folder / name)


def _source(variable: dict[str, Any]) -> str:
    """Returns what the value of a container's variable is made from."""
    made = variable.get("valueFrom", {})
    found = made.get("fieldRef", {}).get("fieldPath") or made.get("resourceFieldRef", {}).get("resource")
    return str(found or os.path.normpath(variable["value"]))
