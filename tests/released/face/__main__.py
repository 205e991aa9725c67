"""Adds what is new to the data beside this file: ``PYTHONPATH=tests python -m released.face [FILE…]``.

Where something is missing or narrower it writes nothing, and says what. ``import_paths`` only grows when it
is named, for a build that counts as released, and only by the modules that ``offered.py`` lists.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import yaml

from .command_line import commands
from .narrower import narrower
from .offered import import_paths
from .package import package
from .python_names import python_names

HERE = Path(__file__).parent


def all_paths() -> dict[str, list[str]]:
    before, now = recorded("import_paths"), import_paths()
    return {path: sorted({*before.get(path, ()), *now.get(path, ())}) for path in sorted(before | now)}


def seen_at_work() -> dict[str, Any]:
    from .running import at_work  # It declares tasks, among them one with a schedule.

    os.environ["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))  # Its processes run elsewhere.
    with tempfile.TemporaryDirectory() as folder:
        return at_work(Path(folder))


FILES = {
    "import_paths": all_paths,
    "python_names": python_names,
    "commands": commands,
    "package": package,
    "at_work": seen_at_work,
}


def recorded(name: str) -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load((HERE / f"{name}.yaml").read_text(encoding="utf-8"))
    return found


class Dumper(yaml.SafeDumper):
    """Lists stand on one line."""


Dumper.add_representer(
    list, lambda dumper, value: dumper.represent_sequence("tag:yaml.org,2002:seq", value, flow_style=True)
)


def main() -> None:
    for name in sys.argv[1:] or [*FILES][1:]:
        now = FILES[name]()
        if lost := list(narrower(recorded(name), now)):
            sys.exit(
                "\n".join([f"{name}.yaml stays as it is. Programs of an earlier build would notice:", *lost])
            )
        text = yaml.dump(now, Dumper=Dumper, allow_unicode=True, width=110)
        (HERE / f"{name}.yaml").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
