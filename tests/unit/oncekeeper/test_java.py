"""The JVM gets what the application says, whichever of its classes says it."""

from __future__ import annotations

import jpype
import pytest

from oncekeeper import java
from oncekeeper.java import JavaClass


def test_options_of_one_class_replace_ours_for_all(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[tuple[str, ...]] = []
    monkeypatch.setattr(jpype, "startJVM", lambda *options, **_: started.append(options))
    monkeypatch.setattr(JavaClass, "_all", [])
    first = JavaClass("Invoices", "shop.jar")
    first._start_jvm()
    JavaClass("Reports", "shop.jar", options=["-Xmx800m"])
    JavaClass("Letters", "shop.jar")
    first._start_jvm()
    assert started == [("-Xrs", *java.OPTIONS), ("-Xrs", "-Xmx800m")]
