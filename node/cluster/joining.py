"""Gives a new machine the files of its node: certificates, the cluster's secret and settings.

A machine of the cluster runs ``Invitations`` as a small HTTPS server, only while others join. Each node that may
join has a token. The token names the cluster's authority, so the new machine knows whom it can trust before it
sends anything. The node's key is made on the new machine and never leaves it.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import http.client
import secrets
import ssl
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from oncekeeper.encryption.key_source import Source
from oncekeeper.errors import LogUnusable
from oncekeeper.message.envelope import time_text
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.addresses import Address, ConfigError
from oncekeeper.node.cluster.certs import (
    DAYS_UNWATCHED,
    certify,
    key_text,
    new_key,
    pem_in,
    public_key_text,
    read_key,
    read_public_key,
)
from oncekeeper.node.cluster.directory import CERTS, ClusterDirectory, complete, exists, make_home
from oncekeeper.node.cluster.files import CertFiles, ClusterError, write_atomically
from oncekeeper.node.cluster.tls import clean_files
from oncekeeper.raft.transport.tls import server_context
from oncekeeper.text.text_files import read_json, read_text

PORT: Final = 8443
BODY_BYTES_MAX: Final = 16_384
CLOCK_MS_MAX: Final = 10_000
"""How far the clocks of two machines may be apart. Delays and schedules follow the wall clock."""
ANSWER_S_MAX: Final = 20.0
_OUT_OF_TIME: Final = (9, 10)
"""OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED."""
JOINED: Final = "joined"
"""The folder with the public key of each node that has joined (``_is_new``). On a machine that came into the
cluster by joining, the folder also has that machine's own key."""
KAFKA_PROPERTIES: Final = "kafka.properties"
KEYS: Final = "task-keys"
"""The keys that encrypt tasks, if the machine that invites has them in a file."""


class Token(NamedTuple):
    node: str
    secret: str
    authority: str
    """The SHA-256 of ``ca.pem``."""

    def __str__(self) -> str:
        return ".".join(self)

    @classmethod
    def parse(cls, text: str) -> Token:
        parts = text.strip().split(".")
        if len(parts) != 3 or not all(parts):
            raise ConfigError(
                "token must be the whole text that `oncekeeper cluster init` or `invite` printed", "token"
            )
        return cls(*parts)


class JoinRequest(msgspec.Struct, forbid_unknown_fields=True):
    node: str
    secret: str
    key: str
    """The public half of the node's key, in PEM."""
    now_ms: int


class JoinFiles(msgspec.Struct):
    is_new: bool
    """The node has never stored anything, on any machine (``make_home``)."""
    settings: dict[str, object]
    """What stands in ``cluster.json``."""
    secret: str
    certificate: str
    kafka_properties: str = ""
    task_keys: str = ""


# --- the machine that invites -------------------------------------------------------------------------------------


class Invitations:
    """Serves the files of the nodes that may join. A token works for one machine, as long as this object lives."""

    def __init__(
        self, cluster: ClusterDirectory, nodes: Iterable[str], on_joined: Callable[[str, str], None]
    ) -> None:
        """``on_joined(node, address)`` is called when a node has got its files."""
        self._cluster = cluster
        self._certs = CertFiles(cluster.certs_dir)
        self._authority = pem_in(self._certs.authority, "CERTIFICATE")
        fingerprint = hashlib.sha256(self._authority).hexdigest()
        self.tokens = {node: Token(node, secrets.token_urlsafe(24), fingerprint) for node in nodes}
        self._taken: dict[str, str] = {}  # node -> the key of the machine that used its token
        self._on_joined = on_joined
        self._all_joined = asyncio.Event()

    async def serve(self, address: Address, seconds: float) -> None:
        """Returns when all nodes have joined, or after ``seconds``. Raises ClusterError if it cannot listen."""
        app = web.Application(client_max_size=BODY_BYTES_MAX)
        app.router.add_get("/authority", self._get_authority)
        app.router.add_post("/join", self._post_join)
        runner = web.AppRunner(app, access_log=None, handle_signals=False)
        await runner.setup()
        ours = self._cluster.here[0]
        paths = (self._certs.authority, self._certs.certificate(ours), self._certs.key(ours))
        with clean_files(paths) as clean:
            context = server_context(*clean, clients=ssl.CERT_NONE)
        try:
            await web.TCPSite(runner, address.host, address.port, ssl_context=context).start()
            await asyncio.wait_for(self._all_joined.wait(), seconds)
        except TimeoutError:
            return
        except OSError as error:
            raise ClusterError(
                f"cannot listen on {address} for machines that join: {error.strerror}; free that port, or run "
                "`oncekeeper cluster invite --port` with another one"
            ) from error
        finally:
            await runner.cleanup()

    @property
    def missing(self) -> list[str]:
        return [node for node in self.tokens if node not in self._taken]

    async def _get_authority(self, request: web.Request) -> web.Response:
        return web.Response(body=self._authority)

    async def _post_join(self, request: web.Request) -> web.Response:
        try:
            asked = msgspec.json.decode(await request.read(), type=JoinRequest)
            files = self._answer(asked)
        except (msgspec.MsgspecError, ValueError, ClusterError) as error:  # ConfigError is a ValueError
            return web.json_response({"error": str(error)}, status=400)
        if asked.node not in self._taken:
            self._taken[asked.node] = asked.key
            self._on_joined(asked.node, request.remote or "")
        if not self.missing:
            # The answer must leave before the server closes.
            asyncio.get_running_loop().call_later(0.5, self._all_joined.set)
        return web.Response(body=msgspec.json.encode(files), content_type="application/json")

    def _answer(self, asked: JoinRequest) -> JoinFiles:
        node = asked.node
        token = self.tokens.get(node)
        if token is None or not hmac.compare_digest(token.secret.encode(), asked.secret.encode()):
            raise ConfigError(f"token is not valid now; a new one: oncekeeper cluster invite {node}", "token")
        if self._taken.get(node, asked.key) != asked.key:
            raise ConfigError(
                f"token was used by another machine already; a new one: oncekeeper cluster invite {node}",
                "token",
            )
        late_ms = wall_ms() - asked.now_ms
        if abs(late_ms) > CLOCK_MS_MAX:
            raise ConfigError(
                f"the clock of the new machine is {abs(late_ms) / 1000:,.0f} s "
                f"{'behind' if late_ms > 0 else 'ahead'}: set it (by NTP), and join again"
            )
        peer = self._cluster.peers[node]
        certificate = certify(
            self._certs,
            self._cluster.cluster_id,
            node,
            {peer.http.host: None, peer.raft.host: None},
            read_public_key(asked.key),
            days=DAYS_UNWATCHED,
        )
        settings = read_json(self._cluster.dir / "cluster.json")
        properties = ""
        if settings.get("kafka_properties"):
            properties = read_text(self._cluster.dir / settings["kafka_properties"])
            settings["kafka_properties"] = KAFKA_PROPERTIES
        keys = ""
        if str(settings.get("encryption_keys", "")).startswith("file:"):
            keys = keys_in_file(Source.parse(settings["encryption_keys"], self._cluster.dir))
            settings["encryption_keys"] = f"file:{KEYS}"
        return JoinFiles(
            is_new=self._is_new(node, asked.key),
            settings=settings | {"certs_dir": CERTS},
            secret=read_text(self._cluster.dir / "secret", is_ascii=True),
            certificate=certificate.decode(),
            kafka_properties=properties,
            task_keys=keys,
        )

    def _is_new(self, node: str, key: str) -> bool:
        """Whether the node has never stored anything. Remembers the key of its first machine.

        The answer is no in three cases. A machine that lost its disk comes with another key, and must not vote as
        if it had forgotten nothing. A node that was added later must not vote before it has copied the ledger.
        And if this machine came into the cluster by joining, it cannot know which nodes joined earlier."""
        folder = self._cluster.dir / JOINED
        was_added = self._cluster.peers[node].joined > 0
        is_unsure = any((folder / f"{ours}.pem").exists() for ours in self._cluster.here)
        first = folder / f"{node}.pem"
        if first.exists():
            return first.read_text("ascii") == key and not was_added and not is_unsure
        folder.mkdir(exist_ok=True)
        write_atomically(first, key)
        return not was_added and not is_unsure


def keys_in_file(source: Source) -> str:
    """Returns the text of a key ring. Raises ClusterError if it cannot be used."""
    try:
        source.read()
        return read_text(Path(source.value), is_ascii=True)
    except (LogUnusable, OSError) as error:
        raise ClusterError(str(error)) from error


def never_joined(cluster: ClusterDirectory) -> list[str]:
    """Returns the nodes of other machines that have not got their files yet."""
    away = [node for node in cluster.peers if node not in cluster.here]
    return [node for node in away if not (cluster.dir / JOINED / f"{node}.pem").exists()]


# --- the machine that joins ---------------------------------------------------------------------------------------


def join(directory: Path, url: str, token: Token, app_dir: Path) -> ClusterDirectory:
    """Gets this machine's files from the machine at ``url``, and writes them.

    If it was interrupted, it can be called again with the same token. Raises ClusterError, and ConfigError if the
    other machine refuses."""
    if exists(directory):
        raise ClusterError(
            f"{directory}: holds a cluster already; start its node with: oncekeeper cluster up"
        )
    certs = CertFiles(directory / CERTS)
    if directory.exists() and {each.name for each in directory.iterdir()} - {CERTS, JOINED}:
        raise ClusterError(
            f"{directory}: is not empty and holds no cluster.json; name a new or empty directory"
        )
    host = _host_of(url)
    # The first connection cannot check the certificate, because only its answer brings the authority. The token
    # says which authority it must be.
    stranger = ssl.create_default_context()
    stranger.check_hostname = False
    stranger.verify_mode = ssl.CERT_NONE
    authority = _ask(host, stranger, "GET", "/authority")
    if hashlib.sha256(authority).hexdigest() != token.authority:
        raise ClusterError(
            f"{url}: is not the machine that made the token, or somebody between here and there reads along; "
            "nothing was sent to it"
        )
    certs.dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory.chmod(0o700)
    if not certs.key(token.node).exists():
        write_atomically(certs.key(token.node), key_text(new_key()), mode=0o600)
    key = public_key_text(read_key(certs.key(token.node)).public_key())
    # The authority signs only nodes of this cluster, so the host name in the certificate does not matter: the other
    # machine may have several.
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    trusting.load_verify_locations(cadata=authority.decode("ascii"))
    request = JoinRequest(token.node, token.secret, key, wall_ms())
    files = msgspec.json.decode(
        _ask(host, trusting, "POST", "/join", msgspec.json.encode(request)), type=JoinFiles
    )
    write_atomically(certs.authority, authority.decode("ascii"))
    write_atomically(certs.certificate(token.node), files.certificate)
    write_atomically(directory / "secret", files.secret, mode=0o600)
    if files.kafka_properties:
        write_atomically(directory / KAFKA_PROPERTIES, files.kafka_properties, mode=0o600)
    if files.task_keys:
        write_atomically(directory / KEYS, files.task_keys, mode=0o600)
    make_home(directory, token.node, {}, is_new=files.is_new)
    (directory / JOINED).mkdir(exist_ok=True)
    write_atomically(directory / JOINED / f"{token.node}.pem", key)
    return complete(directory, files.settings | {"app_dir": str(app_dir)})


def _host_of(url: str) -> Address:
    parts = urlsplit(url if "://" in url else f"https://{url}")
    try:
        host = parts.hostname
        port = parts.port or PORT
    except ValueError:
        host = None
    if parts.scheme != "https" or not host or parts.path.strip("/"):
        raise ConfigError(
            f"url={url!r} must be https://HOST:PORT, as `oncekeeper cluster init` printed it", "url"
        )
    return Address(host, port)


def _ask(host: Address, context: ssl.SSLContext, method: str, path: str, body: bytes | None = None) -> bytes:
    connection = http.client.HTTPSConnection(host.host, host.port, timeout=ANSWER_S_MAX, context=context)
    try:
        connection.request(method, path, body)
        answer = connection.getresponse()
        content = answer.read()
    except ssl.SSLCertVerificationError as error:
        if error.verify_code not in _OUT_OF_TIME:
            raise ClusterError(f"{host}: {error.verify_message}") from error
        raise ClusterError(
            f"{host}: {error.verify_message}, by this machine's clock, which shows "
            f"{time_text(wall_ms())}: set it (by NTP), and join again"
        ) from error
    except (OSError, http.client.HTTPException) as error:
        raise ClusterError(
            f"{host}: {error}; `oncekeeper cluster init` or `cluster invite` must be running there meanwhile"
        ) from error
    finally:
        connection.close()
    if answer.status == 200:
        return content
    try:
        said = msgspec.json.decode(content, type=dict[str, str])["error"]
    except msgspec.MsgspecError, KeyError:
        said = f"answered {answer.status}"
    raise ConfigError(said)
