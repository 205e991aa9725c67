"""The command-line interface, with ``main`` as its entry point."""

from effectlog.cli.main import main

__all__ = ["main"]
