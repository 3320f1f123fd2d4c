"""The folder of the manual, and the parts of its pages that are generated from the code.

``python -m tests.support.docs`` writes these parts into the pages. They are checked in, so that the manual can
be read without the site. A part stands between two comments:

    <!-- commands dev demo: made from the code by `python -m tests.support.docs` -->
    <!-- end of commands -->

The first word names a module in tests/support/reference. Its function ``markdown`` gets the other words.
"""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
GENERATED = re.compile(r"(<!-- (\w+)([^:>]*): made from [^>]*-->\n).*?(<!-- end of \2 -->)", re.S)
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.M | re.S)


def by_hand(page: str | Path) -> str:
    """Returns the text of a page without its generated parts."""
    return GENERATED.sub("", (DOCS / page).read_text("utf-8"))


def examples(page: str | Path, language: str) -> list[str]:
    """Returns the page's blocks of code in this language, in their order."""
    return [text for its_language, text in BLOCK.findall(by_hand(page)) if its_language == language]


def generated_pages() -> list[Path]:
    return [page for page in sorted(DOCS.glob("reference/*.md")) if "made from" in page.read_text("utf-8")]


def written(text: str) -> str:
    """Returns the text of a page with its generated parts as the code is now."""

    def part(found: re.Match[str]) -> str:
        generator = import_module(f"tests.support.reference.{found[2]}")
        return f"{found[1]}\n{generator.markdown(*found[3].split())}\n\n{found[4]}"

    return GENERATED.sub(part, text)


if __name__ == "__main__":
    for page in generated_pages():
        page.write_text(written(page.read_text("utf-8")), "utf-8")
