"""A command ``oncekeeper`` that release ea6472ef has installed from a checkout imports ``main`` from here."""

from oncekeeper.cli import main

__all__ = ["main"]
