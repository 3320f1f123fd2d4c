"""Posts to a webhook when a problem that needs a person (a ``Need``) appears or disappears.

There is no list of messages to send. The console remembers what it has told, and compares this with the present
needs. So after an outage of the other program, or of the console, it sends what is still worth telling.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Literal
from urllib.parse import urlsplit

import aiohttp
import msgspec

from oncekeeper.console.store import Store
from oncekeeper.console.watcher import Picture, Watcher
from oncekeeper.message.times import wall_ms
from oncekeeper.node.views.attention.needs import Need, can_be_gone, name_of

HOLD_MS = 10_000
"""How long a need must last, or be gone, before the webhook is told. So a node that restarts wakes nobody."""
SEND_S = 10.0
RETRY_S = 10.0
RETRY_S_MAX = 60.0  # the longest pause between two tries, when the receiver has been down for long
PLAIN = str.maketrans({"<": "\u2039", ">": "\u203a", "@": "\uff20", "[": "\uff3b", "]": "\uff3d"})
"""In chat programs these characters make links and mentions: <!channel>, @everyone, [text](address). The text of an
error, which may come from strangers, must do neither. Their replacements look alike, and mean nothing."""

_log = logging.getLogger("oncekeeper.console")


class Notice(msgspec.Struct, frozen=True):
    """What is sent. Many chat programs show ``text``."""

    text: str
    state: Literal["new", "gone"]
    kind: str
    title: str
    detail: str = ""
    url: str = ""


class Notices:
    def __init__(self, told: dict[str, str], url: str = "") -> None:
        """``told``: the titles that were sent as new, and not yet as gone, by key. ``url``: where people find the
        console."""
        self._told = told
        self._url = url
        self._differs_since: dict[str, int] = {}

    def due(
        self, needs: Iterable[Need], now_ms: int, is_fresh: bool = True, do_all_answer: bool = True
    ) -> list[tuple[str, Notice]]:
        """Returns what to tell now, by key. It stays due until ``sent`` is called.

        ``is_fresh``: whether the nodes have a majority. ``do_all_answer``: whether all are reachable. If either
        is False, some needs cannot be reported as gone."""
        found = {name_of(need): need for need in needs}
        gone = {key for key in self._told if key not in found and can_be_gone(key, is_fresh, do_all_answer)}
        differ = found.keys() - self._told.keys() | gone
        since = {key: at for key, at in self._differs_since.items() if key in differ}
        # New notices come before those that the receiver has refused.
        self._differs_since = dict.fromkeys(sorted(differ - since.keys()), now_ms) | since
        return [
            (key, self._notice(key, found.get(key)))
            for key, since in self._differs_since.items()
            if now_ms - since >= HOLD_MS
        ]

    def sent(self, key: str, notice: Notice) -> None:
        del self._differs_since[key]  # the next change must last for HOLD_MS again
        if notice.state == "new":
            self._told[key] = notice.title
        else:
            del self._told[key]

    def refused(self, key: str) -> None:
        """Puts a notice behind all others. The receiver may refuse only this one, for example because it is too
        long."""
        self._differs_since[key] = self._differs_since.pop(key)

    def _notice(self, key: str, need: Need | None) -> Notice:
        kind = key.partition(" ")[0]
        if need is None:
            title = self._told[key]
            return Notice(f"No longer: {title}".translate(PLAIN), "gone", kind, title, url=self._url)
        text = "\n".join(filter(None, (need.title.translate(PLAIN), need.detail.translate(PLAIN), self._url)))
        return Notice(text, "new", kind, need.title, need.detail, self._url)


class Webhook:
    def __init__(self, address: str, watcher: Watcher, store: Store, url: str) -> None:
        """``address``: where the notices go. It may contain a secret, so only its host is logged."""
        self._address = address
        self._watcher = watcher
        self._store = store
        self._notices = Notices(store.told(), url)

    async def run(self) -> None:
        # A proxy of the environment cannot read HTTPS. Plain HTTP stays on this machine, without a proxy.
        is_https = self._address.startswith("https:")
        timeout = aiohttp.ClientTimeout(total=SEND_S)
        async with aiohttp.ClientSession(timeout=timeout, trust_env=is_https) as session:
            seen: Picture | None = None
            pause_s = RETRY_S
            while True:
                seen = await self._watcher.newer(seen)
                # Without a majority, nodes may not know yet what is dead or in doubt, for example after a start.
                is_fresh = seen.fresh and not seen.error
                due = self._notices.due(needs_of(seen), wall_ms(), is_fresh, not seen.unreachable)
                for key, notice in due:
                    if not await self._send(session, notice):
                        self._notices.refused(key)
                        await asyncio.sleep(pause_s)
                        pause_s = min(2 * pause_s, RETRY_S_MAX)
                        break
                    pause_s = RETRY_S
                    self._notices.sent(key, notice)
                    self._store.put_told(key, notice.title if notice.state == "new" else "")

    async def _send(self, session: aiohttp.ClientSession, notice: Notice) -> bool:
        body = msgspec.json.encode(notice)
        headers = {"Content-Type": "application/json"}
        try:
            async with session.post(
                self._address, data=body, headers=headers, allow_redirects=False
            ) as answer:
                trouble = "" if answer.status // 100 == 2 else f"it answered {answer.status}"
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            trouble = type(error).__name__  # the text of some errors has the address
        if trouble:
            _log.warning(
                "the webhook at %s did not take a notice: %s", urlsplit(self._address).hostname, trouble
            )
        return not trouble


def needs_of(picture: Picture) -> tuple[Need, ...]:
    """Returns the needs that the webhook should know of. While no node answers, the needs from the last good poll
    stay. Snoozed needs stay, too, because they have not gone."""
    needs = (*picture.needs, *picture.aside)
    if not picture.error:
        return needs
    return (*needs, Need("nodes", "The nodes do not answer", picture.error))
