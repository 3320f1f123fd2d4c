"""Starts Chromium for the tests and the pictures of the web console."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from playwright.sync_api import Page, sync_playwright

from tests.support.programs import tool

PATIENCE_MS = 60_000  # for a busy machine; nothing waits so long if all is well
GO = """(screen) => new Promise((done) => {
  addEventListener('hashchange', () => requestAnimationFrame(() => requestAnimationFrame(done)), { once: true });
  location.hash = `#/${screen}`;
})"""
AXE = """async () => (await axe.run()).violations.flatMap((rule) => rule.nodes.map((node) =>
  `${rule.id}: ${node.failureSummary} ${node.html}`))"""
Browse = Callable[[list[str]], AbstractContextManager[Page]]


@contextmanager
def chromium(scale: float = 1) -> Iterator[Browse]:
    """Starts Chromium. Yields a function that opens a page in a new profile.

    What this page or another tab writes to the browser's log, and each foreign request, is a complaint."""
    with sync_playwright() as playwright:
        started = playwright.chromium.launch(
            executable_path=tool("get-chromium"), args=["--no-sandbox", "--disable-dev-shm-usage"]
        )

        @contextmanager
        def browse(complaints: list[str]) -> Iterator[Page]:
            context = started.new_context(device_scale_factor=scale)
            context.set_default_timeout(PATIENCE_MS)
            context.on("console", lambda message: complaints.append(message.text))
            context.on("weberror", lambda error: complaints.append(str(error.error)))
            context.on(
                "request",
                lambda request: (
                    None
                    if request.url.startswith(("http://127.0.0.1:", "data:"))
                    else complaints.append(request.url)
                ),
            )
            yield context.new_page()
            context.close()

        yield browse
        started.close()
