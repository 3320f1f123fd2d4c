"""`console`: prints a link to the web console, and runs the console if none is running."""

from __future__ import annotations

import asyncio
import json as json_module
import os
import signal
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TextIO
from urllib.parse import urlsplit

from typer import Option

from oncekeeper.cli.api import Api, connect, connect_directory, user_name
from oncekeeper.cli.options import ClusterOption, JsonOption
from oncekeeper.cli.output import DONE, BadUsage, CliError, note, print_json
from oncekeeper.connection.discovery import find_cluster, opened
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.plugins import ring_of
from oncekeeper.node.cluster.addresses import is_loopback
from oncekeeper.node.cluster.directory import CONSOLE_LOCK
from oncekeeper.node.cluster.files import ClusterError, write_atomically
from oncekeeper.node.cluster.locks import hold_lock, is_held, lock_holder
from oncekeeper.node.cluster.spawning import die_with

if TYPE_CHECKING:
    from oncekeeper.console.access import Person, Signer
    from oncekeeper.console.settings import Settings

LOOPBACK = "127.0.0.1"
POLL_S = 0.05
START_S_MAX = 15.0


def console(
    person: Annotated[
        str | None, Option("--for", help="The person whom the link signs in; by default your user name.")
    ] = None,
    view: Annotated[bool, Option("--view", help="The link gives read-only access.")] = False,
    listen: Annotated[
        str | None, Option(help="HOST:PORT; by default 127.0.0.1:8300, or the next free port.")
    ] = None,
    url: Annotated[str, Option(help="The address that browsers use, if a proxy stands in front.")] = "",
    link: Annotated[
        bool, Option("--link", help="Only print a link to the console that runs at --url.")
    ] = False,
    settings: Annotated[
        Path | None, Option(help="A file with sign-in and webhook; by default DIR/console.toml.")
    ] = None,
    cluster: ClusterOption = None,
    json: JsonOption = False,
    supervisor: Annotated[int, Option(hidden=True, help="Its pid; ends with it.")] = 0,
) -> int:
    """Print a link that opens the web console, signed in. It works once, for ten minutes.

    If no console runs for this cluster, this command runs one, until Ctrl-C. A console with --settings, --url or
    a webhook is a service, whose output may be logged. It prints a link only to a terminal, or with --for or
    --view.
    """
    from oncekeeper.console.access import Person

    if supervisor:
        die_with(supervisor, signal.SIGTERM)
    api = connect(cluster)
    directory = api.directory
    if api.database:
        api.way = [], opened(find_cluster(api.database)).token, None
    known = _settings(settings, directory)
    listen = listen or known.listen
    url = url or known.url
    if url and urlsplit(url).scheme not in ("http", "https"):
        raise BadUsage(f"url={url} must begin with https:// or http://")

    is_running = directory is not None and is_held(directory / CONSOLE_LOCK)
    is_service = settings is not None or (not is_running and bool(url or known.webhook))

    def tell(at: str) -> None:
        if link or person or view or sys.stdout.isatty() or not is_service:
            _print_link(api, at, Person(person or user_name(), not view), json)
        elif json:
            print_json({"url": at})
        else:
            print(_without_link(at), flush=True)

    if link:
        if not url:
            raise BadUsage("url is missing: --link needs the console's --url")
        tell(url)
    elif directory is None:
        _run(api, listen, url, known, tell)
    elif is_running:
        tell(running_url(directory))
    else:
        with ExitStack() as held:
            # On a full disk the lock file cannot be written, so other commands cannot find this console. If a
            # person started the console, it runs anyway.
            needless = () if supervisor else (OSError,)
            with suppress(*needless):
                held.enter_context(hold_lock(directory / CONSOLE_LOCK, f"a console of {directory}"))

            def ready(at: str) -> None:
                try:
                    place = json_module.dumps({"url": at, "pid": os.getpid()})
                    write_atomically(directory / "console.json", place + "\n")
                except ClusterError as error:
                    if supervisor:
                        raise
                    note(f"{error}. So other commands do not find this console")
                if not supervisor:  # a supervisor logs our output, and a link is a secret
                    tell(at)

            _run(api, listen, url, known, ready)
    return DONE


def _settings(named: Path | None, directory: Path | None) -> Settings:
    from oncekeeper.console.settings import FILE, BadSettings, Settings, read_settings

    path = named or (directory / FILE if directory is not None and (directory / FILE).exists() else None)
    try:
        return read_settings(path) if path is not None else Settings()
    except BadSettings as error:
        raise BadUsage(str(error)) from None


def _run(api: Api, listen: str, url: str, settings: Settings, ready: Any) -> None:
    from oncekeeper.console.listening import PORTS, serve
    from oncekeeper.console.node_client import ContainerClient, NodeClient
    from oncekeeper.console.server import ConsoleServer
    from oncekeeper.console.sign_in import SignInProvider

    # Try the port of the previous console first, so that the address stays the same.
    host = LOOPBACK
    ports = [*(port for port in PORTS if port == _last_port(api.directory)), *PORTS, 0]
    if listen:
        named, _, port = listen.rpartition(":")
        host = named.strip("[]")
        if not host or not port.isdecimal() or int(port) > 65535:
            raise BadUsage(f"listen={listen} must be HOST:PORT")
        ports = [int(port)]
    if not is_loopback(host) and not url.startswith("https://"):
        raise BadUsage(
            f"listen={listen}: beyond this machine the console needs a proxy that speaks TLS, and its address:"
            " --url https://…"
        )
    addresses, token, tls = api.way
    file, ring = _memory(api.directory)
    provider = SignInProvider(settings.sign_in, token) if settings.sign_in is not None else None
    if not api.database:
        nodes = NodeClient(addresses, token, tls)
    else:
        from oncekeeper.cli.stand_in_client import StandInClient

        nodes = ContainerClient(api.database, StandInClient(api.database).ask_stand_in)
        note("This console keeps no file. When it ends, it forgets notes, saved searches and snoozes.")
    made = ConsoleServer(nodes, _signer(api), api.name, url, file, provider, settings.webhook, ring)
    shown = f"[{host}]" if ":" in host else host
    try:
        asyncio.run(serve(made, host, ports, lambda port: ready(url or f"http://{shown}:{port}/")))
    except OSError as error:
        raise CliError(f"listen={listen or host}: {error}") from error


def _memory(directory: Path | None) -> tuple[Path | None, KeyRing]:
    """Returns the file with what the console must remember, and the keys that encrypt it."""
    log = find_cluster(directory).log if directory is not None else None
    if directory is None or log is None:
        return None, NO_KEYS
    try:
        return directory / "console.db", ring_of(log)
    except LogUnusable as error:
        note(f"{error}. So this console forgets notes and searches when it ends")
        return None, NO_KEYS


def _print_link(api: Api, url: str, person: Person, as_json: bool) -> None:
    made = link_to(api, url, person)
    if as_json:
        print_json({"url": url, "link": made, "for": person.name, "may_act": person.may_act})
        return
    print(made, flush=True)
    note("The link works once, for ten minutes.")


def _without_link(url: str) -> str:
    return f"{url} (to sign in: oncekeeper console --link --url {url})"


def link_or_address(directory: Path, output: TextIO) -> str:
    """Returns a link for a terminal. Any other output may be logged, so it gets only the console's address."""
    return running_link(directory) if output.isatty() else _without_link(running_url(directory))


def _signer(api: Api) -> Signer:
    from oncekeeper.console.access import Signer

    if not api.database:
        return Signer(api.way[1])
    from oncekeeper.diskless.passes import DatabasePasses
    from oncekeeper.diskless.schema import open_cluster
    from oncekeeper.log.postgresql.address import parse_url

    if open_cluster(api.database, create=False).version == 1:
        open_cluster(api.database, create=True)  # the list of links needs version 2
    return Signer(api.way[1], passes=DatabasePasses(parse_url(api.database)))


def link_to(api: Api, url: str, person: Person) -> str:
    return f"{url.rstrip('/')}/#/login/{_signer(api).link(person)}"


def running_link(directory: Path) -> str:
    """Returns a link for the user of this process to the console that runs for this directory."""
    from oncekeeper.console.access import Person

    return link_to(connect_directory(directory), running_url(directory), Person(user_name()))


# --- where the console of a data directory listens ----------------------------------------------------------


def _read_place(directory: Path) -> dict[str, Any]:
    try:
        found = json_module.loads((directory / "console.json").read_text("utf-8"))
    except OSError, ValueError:
        return {}
    return found if isinstance(found, dict) else {}


def _last_port(directory: Path | None) -> int | None:
    return urlsplit(str(_read_place(directory).get("url", ""))).port if directory is not None else None


def running_url(directory: Path) -> str:
    """Returns the address of the console that runs for this directory. Waits if it has just been started."""
    deadline = time.monotonic() + START_S_MAX
    while True:
        place = _read_place(directory)
        if place.get("pid") and place["pid"] == lock_holder(directory / CONSOLE_LOCK):
            return str(place["url"])
        if time.monotonic() > deadline:
            raise CliError(f"the console has not started; see {directory / 'console.log'}")
        time.sleep(POLL_S)
