"""Every name in a public module's ``__all__``. As a script, it describes the build that it imports."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import effectlog

from .python_names import described


def exported(root: Path) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each, for the build in this folder."""
    for file in (root / "effectlog").rglob("*.py"):
        path = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        listed = re.search(
            r"^__all__ = (\[.*?\])", file.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL
        )
        if listed and "._" not in path:
            yield from ((path, name) for name in ast.literal_eval(listed[1]))


def face_of(names: Iterable[tuple[str, str]]) -> dict[str, Any]:
    found = {}
    for path, name in names:
        with suppress(NameError):  # An early build's structs name types that only a type checker imports.
            found[f"{path}.{name}"] = described(getattr(import_module(path), name), set())
    return found


if __name__ == "__main__":
    print(json.dumps(face_of(exported(Path(effectlog.__file__).parents[1]))))
