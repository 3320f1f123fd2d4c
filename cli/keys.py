"""`keys`: makes the keys that encrypt tasks, and changes them while the cluster runs."""

from __future__ import annotations

import secrets
import shlex
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from stat import S_IMODE
from typing import Annotated, Any

import msgspec
from typer import Argument, Typer

from oncekeeper.cli.api import connect_directory, directory_of
from oncekeeper.cli.options import DirOption, JsonOption
from oncekeeper.cli.output import BadUsage, CliError, note, print_json, print_table, tell
from oncekeeper.encryption.key_source import KEY_BYTES, PLAIN, Source, id_of_key, ring_text
from oncekeeper.encryption.keyring import keys_in
from oncekeeper.log.plugins import open_place, source_of
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.containers import open_here
from oncekeeper.node.cluster.directory import ClusterDirectory, refuse_nodeless
from oncekeeper.node.cluster.files import write_atomically
from oncekeeper.node.history.history_file import HistoryFile
from oncekeeper.text.text_files import read_text

keys_app = Typer(no_args_is_help=True)
KeyArgument = Annotated[str, Argument(metavar="KEY", help="Its id, as `oncekeeper keys list` shows it.")]

UNUSED_S = 4.0
"""How long programs of this machine may still encrypt with the previous key after the key file has changed
(oncekeeper/encryption/aes_gcm.py)."""


@keys_app.command("new")
def new(
    file: Annotated[Path | None, Argument(help="By default the key is only printed.")] = None,
    json: JsonOption = False,
) -> None:
    """Create a key. In a file that has keys already, the new one only decrypts until you `use` it."""
    key = secrets.token_bytes(KEY_BYTES)
    key_id = id_of_key(key)
    if file is None:
        tell({"key": key_id, "text": key.hex()}, json, key.hex())
        return
    file = file.absolute()
    others = ""
    if file.exists():
        Source("file", str(file)).read()  # raises if it is no key ring
        others = read_text(file, is_ascii=True).rstrip("\n") + "\n"
    write_atomically(file, f"{others}{key.hex()}\n", mode=_mode(file))
    text = f"{file}: has the new key {key_id}. "
    if others:
        text += (
            f"Copy the file to all machines of the cluster, and then run there: oncekeeper keys use {key_id}"
        )
    else:
        source = shlex.quote(f"file:{file}")
        text += f"Keep a copy in a safe place. Encrypt with it: oncekeeper cluster up --keys {source}"
    tell({"key": key_id, "file": str(file)}, json, text)


@keys_app.command("list")
def list_keys(dir: DirOption = None, json: JsonOption = False) -> None:
    """Show which keys the nodes have, and what still needs each. Reads the whole task log and history."""
    cluster, source = _open(dir)
    keys = list(source.read())
    nodes = _nodes(cluster)
    needed = _needed(cluster, nodes)
    rows = [
        (
            key,
            key == keys[0],
            [name for name, row in nodes.items() if key in row.get("keys", ())],
            sorted(place for place, ids in needed.items() if key in ids),
        )
        for key in dict.fromkeys([*keys, *sorted(set().union(*needed.values()))])
    ]
    if json:
        names = ("key", "encrypts", "nodes", "needed_by")
        print_json({"source": str(source), "keys": [dict(zip(names, row, strict=True)) for row in rows]})
        return
    print_table(
        ("key", "encrypts", "nodes that have it", "needed by"),
        [(key, encrypts, ", ".join(have), ", ".join(places)) for key, encrypts, have, places in rows],
    )
    if missing := [key for key, *_ in rows if key not in keys]:
        note(
            f"{source} lacks {', '.join(missing)}: add them, because tasks wait for them. If nobody has a key any "
            "more: oncekeeper keys lost KEY"
        )


@keys_app.command("use")
def use(key: KeyArgument, dir: DirOption = None, json: JsonOption = False) -> None:
    """Encrypt with this key from now on; `plain`: encrypt nothing new."""
    cluster, source = _open(dir)
    keys = source.read()
    if key != PLAIN and not keys.get(key):
        raise BadUsage(f"key={key} is not in {source}, which has {', '.join(keys)}")
    lacking = [name for name, row in _nodes(cluster).items() if key not in (*row.get("keys", ()), PLAIN)]
    if lacking:
        raise CliError(
            f"key={key}: {', '.join(lacking)} cannot decrypt with it yet. Copy the keys to the machine first; a "
            "node reads a file again after a second"
        )
    _write(source, {key: keys.get(key, b""), **{name: one for name, one in keys.items() if name != PLAIN}})
    what = "new tasks are not encrypted" if key == PLAIN else f"{key} encrypts"
    tell({"key": key, "source": str(source)}, json, f"{source}: {what} from now on, on this machine")


@keys_app.command("drop")
def drop(key: KeyArgument, dir: DirOption = None, json: JsonOption = False) -> None:
    """Delete a key that nothing needs any more. Backups still need it: keep a copy with them."""
    cluster, source = _open(dir)
    keys = source.read()
    if key not in keys:
        raise BadUsage(f"key={key} is not in {source}, which has {', '.join(keys)}")
    if key == next(iter(keys)):
        raise CliError(f"key={key} encrypts now: first let another key do it, by `oncekeeper keys use`")
    if source.kind == "file":
        time.sleep(min(UNUSED_S, max(0.0, UNUSED_S - time.time() + Path(source.value).stat().st_mtime)))
    nodes = _nodes(cluster)
    if using := [name for name, row in nodes.items() if row.get("encrypts") == key]:
        raise CliError(
            f"key={key}: {', '.join(using)} still encrypts with it: first run `oncekeeper keys use` there, too"
        )
    if places := sorted(place for place, ids in _needed(cluster, nodes).items() if key in ids):
        raise CliError(f"key={key} is still needed by {', '.join(places)}: try again when these are deleted")
    _write(source, {name: one for name, one in keys.items() if name != key})
    tell({"key": key, "source": str(source)}, json, f"{source}: {key} was deleted")


@keys_app.command("lost")
def lost(key: KeyArgument, dir: DirOption = None, json: JsonOption = False) -> None:
    """Give up a key that nobody has any more. Tasks that need it become dead letters, and hold up no others."""
    cluster, source = _open(dir)
    keys = source.read()
    if keys.get(key):
        raise BadUsage(f"key={key} is in {source}, so it is not lost")
    if not any(key in ids for ids in _needed(cluster, _nodes(cluster)).values()):
        raise BadUsage(f"key={key}: nothing needs it. `oncekeeper keys list` shows what is needed")
    _write(source, {**keys, key: b""})
    text = f"{source}: {key} is lost. On this machine, tasks that need it become dead letters"
    tell({"key": key, "source": str(source)}, json, text)


def _open(dir: str | None) -> tuple[ClusterDirectory, Source]:
    cluster = open_here(directory_of(dir))
    refuse_nodeless(cluster)
    source = source_of(load_config(cluster.config_path(cluster.here[0])).log_place)
    if source is None:
        raise CliError(
            f"{cluster.dir}: this cluster encrypts nothing. To begin: oncekeeper keys new FILE, and then, while it "
            "is down, oncekeeper cluster up --keys file:FILE"
        )
    return cluster, source


def _write(source: Source, keys: dict[str, bytes]) -> None:
    if source.kind != "file":
        raise BadUsage(f"the keys come from {source}: change them there. The first key encrypts")
    write_atomically(Path(source.value), ring_text(keys), mode=_mode(Path(source.value)))


def _mode(file: Path) -> int:
    """Returns the permissions for the file. An existing file keeps its own, because it may belong to root, and
    the nodes then read it as members of its group."""
    return S_IMODE(file.stat().st_mode) if file.exists() else 0o600


def _nodes(cluster: ClusterDirectory) -> dict[str, dict[str, Any]]:
    """Returns how each node describes itself. Raises CliError if none answers, because schedules may need keys."""
    api = connect_directory(cluster.dir)
    names = {str(peer.http): name for name, peer in cluster.peers.items()}
    found = {names.get(address, address): row for address, row in api.ask_each("/v1/node")}
    if silent := [name for name, row in found.items() if row is None]:
        note(f"no answer from {', '.join(silent)}: whether they have the keys is not known")
    if not any(found.values()):
        raise CliError("no node answers, and only they know which keys the schedules need: start the cluster")
    return {name: row for name, row in found.items() if row is not None}


def _needed(cluster: ClusterDirectory, nodes: dict[str, dict[str, Any]]) -> dict[str, set[str]]:
    """Returns the ids of the keys that each store needs: the schedules, the task log, the history files of this
    machine, and the history in PostgreSQL."""
    needed = {"schedules": set[str]().union(*(row.get("schedule_keys", ()) for row in nodes.values()))}
    for place, heads in _heads(cluster):
        needed[place] = keys_in(heads)
    return needed


def _heads(cluster: ClusterDirectory) -> Iterator[tuple[str, Iterator[bytes]]]:
    config = load_config(cluster.config_path(cluster.here[0]))
    with closing(open_place(msgspec.structs.replace(config.log_place, index_dir=None))) as log:
        yield "the task log", log.heads()
    for name in cluster.here:
        if (path := cluster.node_dir(name) / "history.db").exists():
            with closing(HistoryFile(path)) as file:
                yield f"the history of {name}", file.heads()
    if config.history:
        from oncekeeper.node.history import postgres  # it needs psycopg

        with closing(postgres.open_history(config.history, config.cluster_id)) as db:
            yield "the history in PostgreSQL", postgres.encrypted_heads(db)
