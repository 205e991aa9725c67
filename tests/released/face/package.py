"""What an installation brings: extras, commands, plugins, the Pythons it runs on, and fixtures for pytest."""

from __future__ import annotations

import tomllib
from importlib import import_module
from pathlib import Path
from typing import Any

from .command_line import variables


def package() -> dict[str, Any]:
    """As the sources declare it, whatever is installed here."""
    source = Path(import_module("effectlog").__file__ or "").parents[1]
    project = tomllib.loads((source / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    plugin = vars(import_module("effectlog.testing.plugin"))
    return {
        "extras": sorted(project["optional-dependencies"].keys() - {"dev", "test"}),
        "commands": sorted(project["scripts"]),
        "pythons": [line.rpartition(" ")[2] for line in project["classifiers"] if "Python :: 3." in line],
        "variables": variables(),
        "fixtures": sorted(name for name, value in plugin.items() if "Fixture" in type(value).__name__),
    }
