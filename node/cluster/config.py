"""Reads the configuration of a node from all its sources, and checks it, before anything is started.

Later sources override earlier ones: defaults, ``cluster.json`` (which all nodes of a cluster share), the node's
TOML file, ``ONCEKEEPER_*`` environment variables, flags (``--set key=value``). ``oncekeeper config show`` says
from which source each value came. A setting that is unknown, has the wrong type, is out of its bounds or
contradicts another one raises ConfigError. The message names the field and the rule.
"""

from __future__ import annotations

import difflib
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from oncekeeper.log.postgresql.urls import without_password
from oncekeeper.message.formats import too_new
from oncekeeper.node.cluster.addresses import (
    Address,
    ConfigError,
    PeerAddress,
    parse_int,
    parse_peers,
    parse_port,
)
from oncekeeper.node.cluster.cores import usable_cores
from oncekeeper.node.cluster.settings import (
    CRASH_STEPS,
    DELAY_STEPS,
    SCHEDULE_STEPS,
    SETTINGS,
    NodeConfig,
    Setting,
    check_app,
    check_history,
    check_identity,
    check_together,
    refuse_shown_password,
)
from oncekeeper.text.text_files import BadText, read_json, read_text, toml_of
from oncekeeper.text.units import duration_ms, size_bytes, truth
from oncekeeper.text.variables import PREFIX, variable, variable_names

__all__ = [
    "CRASH_STEPS",
    "DELAY_STEPS",
    "SCHEDULE_STEPS",
    "SETTINGS",
    "Address",
    "ConfigError",
    "Loaded",
    "NodeConfig",
    "PeerAddress",
    "check_app",
    "check_history",
    "check_worker_bytes",
    "load_config",
    "load_with_origins",
    "parse_config",
    "parse_flags",
    "read_environment",
    "refuse_shown_password",
    "show",
]

FORMAT = 1
WORKER_BYTES_MIN = 16_000_000  # Python itself needs more
# These variables are read by other parts of the product. They are not settings of a node.
ENV_OTHERS = frozenset({"ONCEKEEPER_CLUSTER", "ONCEKEEPER_TOKEN", "ONCEKEEPER_CA"})
_LISTS = frozenset({"queues", "deploy_keys"})
_MAY_HAVE_SECRETS = frozenset({"log", "history", "encryption_keys"})  # if they are wrong


@dataclass(frozen=True, slots=True)
class Loaded:
    config: NodeConfig
    origins: Mapping[str, str]  # field -> the source that its value came from


def parse_flags(pairs: list[str]) -> dict[str, str]:
    flags: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not name:
            raise ConfigError(f"--set {pair}: must be KEY=VALUE")
        flags[name] = value
    return flags


def load_config(
    path: Path, flags: Mapping[str, object] | None = None, env: Mapping[str, str] | None = None
) -> NodeConfig:
    return load_with_origins(path, flags, env).config


def load_with_origins(
    path: Path, flags: Mapping[str, object] | None = None, env: Mapping[str, str] | None = None
) -> Loaded:
    """Reads and checks the configuration. Changes no file. Raises ConfigError."""
    path = path.absolute()
    toml = _read_toml(path)
    from_env = read_environment(env)
    flags = dict(flags or {})
    _refuse_unknown(flags, "--set")
    refuse_shown_password(flags)
    own = {str(path): toml, "environment": from_env, "--set": flags}

    values: dict[str, object] = {"data_dir": path.parent}
    origins = {"data_dir": "default"}
    _lay(values, origins, own)
    # First find out where the cluster's directory is, because cluster.json must be read from there.
    cluster_dir = _path("cluster_dir", values.get("cluster_dir", path.parent.parent.parent), path.parent)
    shared = read_shared(cluster_dir / "cluster.json")
    _refuse_contradiction(shared, own)
    values = {"data_dir": path.parent, "cluster_dir": cluster_dir} | shared
    origins = {"data_dir": "default", "cluster_dir": "default"} | dict.fromkeys(shared, "cluster.json")
    _lay(values, origins, own)
    config = parse_config(values, base=path.parent)
    for each in fields(NodeConfig):
        origins.setdefault(each.name, "default")
    return Loaded(config, origins)


def check_environment(shared: Mapping[str, object], values: Mapping[str, object]) -> None:
    """Raises ConfigError if a cluster that is about to be made with these settings could not run with the
    environment variables of this process. ``shared`` goes into cluster.json, ``values`` into each node's file."""
    from_env = read_environment(None)
    _refuse_contradiction(shared, {"environment": from_env})
    parse_config({**shared, **values, **from_env}, base=Path.cwd())


def _lay(
    values: dict[str, object], origins: dict[str, str], layers: Mapping[str, Mapping[str, object]]
) -> None:
    for origin, layer in layers.items():
        values.update(layer)
        origins.update(dict.fromkeys(layer, Path(origin).name if "/" in origin else origin))


def _read_toml(path: Path) -> dict[str, object]:
    try:
        read = toml_of(read_text(path))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except BadText as error:
        raise ConfigError(f"{path}: is no TOML: {error}") from error
    check_format(read.pop("format", FORMAT), path)
    _refuse_unknown(read, str(path))
    return read


def check_format(found: object, path: Path) -> None:
    if not isinstance(found, int) or isinstance(found, bool) or found < 1:
        raise ConfigError(f"{path}: format={found!r} must be a whole number from 1 on", "format")
    if why := too_new(found, FORMAT):
        raise ConfigError(f"{path}: {why}", "format")


def read_environment(env: Mapping[str, str] | None) -> dict[str, object]:
    known = {PREFIX + each.name.upper(): each.name for each in fields(NodeConfig) if each.name != "peers"}
    found: dict[str, object] = {}
    for name in variable_names(env):
        value = variable(name, env, refusal=ConfigError) if name in known or name in ENV_OTHERS else ""
        if name in ENV_OTHERS:
            continue  # it was read only because it may have swallowed settings in the next lines
        if name in known:
            found[known[name]] = value
            continue
        # Kubernetes and others set variables that begin with a service's name
        # (ONCEKEEPER_SERVICE_HOST). So an unknown variable is an error only if its name is nearly that
        # of a setting, because then it is a misspelling.
        near = difflib.get_close_matches(name, known, n=1, cutoff=0.9)
        if near:
            raise ConfigError(f"{name} is no setting; the nearest is {near[0]}", name)
    return found


def _refuse_unknown(values: Iterable[str], where: str) -> None:
    known = list(SETTINGS)
    for name in values:
        if name not in known:
            near = difflib.get_close_matches(name.removeprefix(PREFIX).lower(), known, n=1, cutoff=0.0)
            raise ConfigError(f"{where}: {name} is no setting; the nearest is {near[0]}", name)


def _refuse_contradiction(shared: Mapping[str, object], own: Mapping[str, Mapping[str, object]]) -> None:
    for name, setting in SETTINGS.items():
        if not setting.shared or name not in shared:
            continue
        for origin, layer in own.items():
            if name in layer and _meant(name, layer[name]) != _meant(name, shared[name]):
                given = name if name in _MAY_HAVE_SECRETS else f"{name}={layer[name]}"
                raise ConfigError(
                    f"{given} ({origin}) must be {shared[name]}, as in cluster.json: "
                    "all nodes of a cluster must agree on it",
                    name,
                )


def _meant(name: str, value: object) -> str:
    """Returns the same text for values that mean the same, such as ``true`` in JSON and 1 in the environment."""
    kind = next(str(each.type) for each in fields(NodeConfig) if each.name == name)
    return str(_parse(name, kind, value, Path(), SETTINGS[name])).lower()


def read_shared(path: Path) -> dict[str, object]:
    """Returns the settings in ``cluster.json``, or {} if there is no such file,
    because the node was set up by hand."""
    try:
        read = read_json(path)
        if not isinstance(read, dict):
            raise BadText("its top must be an object")
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error}") from error
    except BadText as error:
        raise ConfigError(
            f"{path}: {error}. Correct it, or restore it from a copy: the nodes' data cannot be used without it"
        ) from error
    check_format(read.pop("format", None), path)
    if "nodes" not in read:
        raise ConfigError(f"{path}: nodes is missing: it must name every node and its addresses", "nodes")
    read["peers"] = read.pop("nodes")
    if isinstance(read.get("certs_dir"), str):
        # A relative path in cluster.json is relative to the directory of that file.
        read["certs_dir"] = str(path.absolute().parent / str(read["certs_dir"]))
    _refuse_unknown(read, str(path))
    return read


def parse_config(values: Mapping[str, object], base: Path) -> NodeConfig:
    """Makes a checked configuration from values as they are in TOML, JSON or environment variables.

    Relative paths are relative to ``base``.
    """
    _refuse_unknown(values, "config")
    got: dict[str, Any] = {}
    for each in fields(NodeConfig):
        if each.name in values and each.name not in ("peers", "raft", "http", "wake"):
            got[each.name] = _parse(each.name, str(each.type), values[each.name], base, SETTINGS[each.name])
    _require(values, got, "node_id", "cluster_id", "cluster_dir", "data_dir")
    peers = got["peers"] = parse_peers(values.get("peers"))
    check_identity(got["node_id"], got["cluster_id"], peers)
    me = peers[got["node_id"]]
    got["raft"] = Address.parse(values["raft"], "raft") if "raft" in values else me.raft
    got["http"] = Address.parse(values["http"], "http") if "http" in values else me.http
    got["wake"] = parse_port("wake", values.get("wake", me.wake))
    got["app_dir"] = got.get("app_dir", base)
    got.setdefault("certs_dir", got["cluster_dir"] / "certs")
    if got.get("cpu_workers", -1) < 0:
        got["cpu_workers"] = _share_of_cores(peers)
    config = NodeConfig(**got)
    check_together(config)
    return config


def _require(values: Mapping[str, object], got: Mapping[str, object], *names: str) -> None:
    for name in names:
        if name not in got:
            raise ConfigError(f"{name} is missing: {SETTINGS[name].doc}", name)
    if "peers" not in values:
        raise ConfigError(f"peers is missing: {SETTINGS['peers'].doc}", "peers")


def _parse(name: str, kind: str, value: object, base: Path, rule: Setting) -> object:
    if kind == "Path":
        return _path(name, value, base)
    try:
        if kind == "bool":
            return truth(value)
        if kind == "int" and isinstance(value, str):
            value = _with_unit(name, value.strip())
    except ValueError as error:
        raise ConfigError(f"{name}={value!r} {str(error).partition(', not ')[0]}", name) from None
    if kind == "int":
        number = parse_int(name, value, rule.low, rule.high)
        if name == "memory_bytes_max":
            check_worker_bytes(name, number)
        return number
    if name in _LISTS and isinstance(value, list) and all(isinstance(each, str) for each in value):
        return ",".join(value)
    if name == "kafka_acks" and type(value) is int:
        return str(value)
    if not isinstance(value, str):
        given = name if name in _MAY_HAVE_SECRETS else f"{name}={value!r}"
        raise ConfigError(f'{given} must be text, in quotes (")', name)
    return value


def check_worker_bytes(name: str, number: int) -> None:
    """Refuses a limit of memory that was probably meant in megabytes."""
    if 0 < number < WORKER_BYTES_MIN:
        raise ConfigError(f"{name}={number} is in bytes, and too little for a worker: write 2GB, say", name)


def _path(name: str, value: object, base: Path) -> Path:
    if not isinstance(value, str | Path) or not str(value):
        raise ConfigError(f"{name}={value!r} must be a path", name)
    return Path(os.path.normpath(base / Path(value).expanduser()))


def _with_unit(name: str, text: str) -> str | int:
    """Times and sizes also take a unit: 30s, 2GB. A plain number has the unit in the setting's name."""
    words = name.split("_")
    if not text[-1:].isalpha():
        return text
    return duration_ms(text) if "ms" in words else size_bytes(text) if "bytes" in words else text


def _share_of_cores(peers: Mapping[str, PeerAddress]) -> int:
    """Returns this node's share of the usable cores. Nodes with a loopback address run on this machine, too."""
    here = max(1, sum(peer.raft.is_loopback for peer in peers.values()))
    return max(1, usable_cores() // here)


def show(config: NodeConfig) -> dict[str, object]:
    """The configuration as JSON values, for people and programs."""
    shown: dict[str, object] = {}
    for each in fields(config):
        value = getattr(config, each.name)
        if each.name == "peers":
            value = {
                name: {"raft": str(peer.raft), "http": str(peer.http), "wake": peer.wake}
                for name, peer in value.items()
            }
        elif isinstance(value, Path | Address):
            value = str(value)
        elif each.name == "history":
            value = without_password(value)
        shown[each.name] = value
    return shown
