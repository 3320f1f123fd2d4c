"""Keeps an old ``oncekeeper`` command working: if release ea6472ef installed it from a checkout, it imports
``main`` from here."""

from oncekeeper.cli import main

__all__ = ["main"]
