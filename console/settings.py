"""The console's settings: ``console.toml`` in the data directory, or the file that ``--settings`` names."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import msgspec
from msgspec import Meta

from oncekeeper.encryption.private_files import exposure
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.cluster.addresses import is_loopback
from oncekeeper.text.text_files import BadText, text_of, toml_of

FILE = "console.toml"
Word = Annotated[str, Meta(min_length=1)]


class BadSettings(Exception):
    """The message says which field of which file breaks which rule. It never contains a secret."""


class SignIn(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """People sign in at this OpenID Connect provider. A person who is in none of the groups is refused."""

    issuer: Word
    client_id: Word
    client_secret: str = ""  # empty: the provider knows the console as a public client
    act: tuple[Word, ...] = ()  # members of these groups may look and act
    view: tuple[Word, ...] = ()  # members of these groups may look
    groups_claim: Word = "groups"
    name_claim: Word = "preferred_username"
    scope: Word = "openid profile email"


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    url: str = ""
    listen: str = ""
    webhook: str = ""
    sign_in: SignIn | None = None


def read_settings(path: Path) -> Settings:
    """Raises BadSettings, also if others may read the file, because it can contain secrets."""
    try:
        exposed = exposure(path.stat())
        content = path.read_bytes()
    except OSError as error:
        raise BadSettings(f"{path}: cannot be read: {error.strerror}") from None
    if exposed:
        raise BadSettings(f"{path}: {exposed}; run: chmod 600 {shlex.quote(str(path))}")
    try:
        settings = msgspec.convert(toml_of(text_of(content)), Settings)
    except (BadText, *UNDECODABLE) as error:
        raise BadSettings(f"{path}: {error}") from None
    if wrong := _wrong(settings):
        raise BadSettings(f"{path}: {wrong}")
    return settings


def _wrong(settings: Settings) -> str:
    """Returns the rule that the settings break, or an empty text."""
    if settings.url and urlsplit(settings.url).scheme not in ("http", "https"):
        return "url must begin with https:// or http://"
    if settings.webhook and not is_private_way(settings.webhook):
        return "webhook must begin with https://; http:// is for this machine only"
    asked = settings.sign_in
    if asked is None:
        return ""
    if not is_private_way(asked.issuer):
        return "sign_in.issuer must begin with https://; http:// is for this machine only"
    if not asked.act and not asked.view:
        return "sign_in.act or sign_in.view must name a group; else nobody could come in"
    if "openid" not in asked.scope.split():
        return "sign_in.scope must have the word openid"
    return ""


def is_private_way(url: str) -> bool:
    """Whether nobody on the network can read what is sent to this URL."""
    parts = urlsplit(url)
    return bool(parts.hostname) and (
        parts.scheme == "https" or (parts.scheme == "http" and is_loopback(parts.hostname or ""))
    )
