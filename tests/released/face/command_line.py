"""What a command line takes: commands with their arguments and options, and variables of the environment."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path
from typing import Any

import click

from effectlog.cli.main import command_line

KINDS = {"duration": "number", "float range": "number", "integer range": "integer"}


def commands() -> dict[str, Any]:
    """Command: how it is called. Whatever an option leaves to the caller is one word of its list."""
    context = click.Context(command_line)
    found = {}
    for name in command_line.list_commands(context):
        command = command_line.get_command(context, name)
        assert command is not None
        arguments = [p for p in command.params if isinstance(p, click.Argument)]
        options = [p for p in command.params if isinstance(p, click.Option)]
        found[name] = {"arguments": f"({', '.join(map(argument, arguments))})"} if arguments else {}
        found[name] |= {flag: freedoms(o) for o in options for flag in (*o.opts, *o.secondary_opts)}
    return found


def argument(parameter: click.Argument) -> str:
    """As a parameter in Python: ``run``, ``payload=...`` or ``*modules``."""
    name = str(parameter.name)
    return f"*{name}" if parameter.nargs == -1 else name if parameter.required else f"{name}=..."


def freedoms(option: click.Option) -> list[str]:
    kind = "flag" if option.is_flag else KINDS.get(option.type.name, option.type.name)
    words = [str(choice) for choice in getattr(option.type, "choices", [kind])]
    words += ["optional"] * (not option.required) + ["repeatable"] * option.multiple
    return words + ([option.envvar] if isinstance(option.envvar, str) else [])


def variables() -> list[str]:
    """The variables of the environment that the package names in its code."""
    package = Path(import_module("effectlog").__file__ or "").parent
    texts = [path.read_text(encoding="utf-8") for path in package.rglob("*.py")]
    return sorted({name for text in texts for name in re.findall(r'"(EFFECTLOG_[A-Z_]+)"', text)})
