"""Derives a script's importable module name, such as ``app.tasks`` for ``app/tasks.py``.

Runs and idempotency keys are scoped by task name, so a function with two names could run twice for one key.
The names that earlier builds used are kept as aliases, so that their runs are still found.
"""

from __future__ import annotations

import os
import sys
from functools import lru_cache
from pathlib import Path

_MAIN = ("__main__", "__mp_main__")
"""A script's module name in its own process, and in the processes that ``multiprocessing`` spawns."""
_STARTED = "_EFFECTLOG_SCRIPT"
"""An environment variable that passes the script's start directory to spawned children, which can't infer it.
"""
_PROJECT_MARKERS = ("pyproject.toml", "setup.py", "setup.cfg", "requirements.txt", "manage.py", ".git")
"""A directory that contains one of these entries is a project root, and is never treated as a package."""


def module_names(module: str) -> tuple[str, ...]:
    """Return the name under which a module is stored, followed by its aliases."""
    found = sys.modules.get(module)
    file, spec = getattr(found, "__file__", None), getattr(found, "__spec__", None)
    if module not in _MAIN or spec is not None:
        name = module if spec is None or module not in _MAIN else str(spec.name)
        # The module may be imported from inside its package, as in ``cd app && effectlog worker tasks``.
        names = (name,) if file is None or "." in name else (name, *_from_outside(file, name))
    elif file is None:
        names = ("__main__",)
    else:
        names = _by_file(file, sys.argv[0] if sys.argv else "")
        names = names if len(names) > 1 else (*names, *_from_outside(file, names[0]))
    # Earlier builds used the name ``__main__`` in a spawned child.
    return (*names, "__main__") if module == "__mp_main__" else names


@lru_cache(maxsize=256)
def _from_outside(file: str, name: str) -> tuple[str, ...]:
    """Return the dotted names that a top-level module would have if imported from a parent directory."""
    found = tuple(longer for longer in _by_file(file, "") if longer.endswith(f".{name}"))
    folder = Path(file).resolve().parent
    if found or folder != Path.cwd() or not _may_be_package(folder) or (folder / folder.name).exists():
        return found
    return (f"{folder.name}.{name}",)


def _may_be_package(folder: Path) -> bool:
    return folder.name.isidentifier() and not any((folder / name).exists() for name in _PROJECT_MARKERS)


@lru_cache(maxsize=256)
def _by_file(file: str, typed: str) -> tuple[str, ...]:
    """Return the module names under which a file can be imported, longest first.

    Each enclosing package adds a part to the name. A directory without ``__init__.py`` counts as a package
    only if it is part of the relative path on the command line (``typed``), as with ``python -m``.
    """
    path, here = Path(file).resolve(), Path.cwd()
    below = bool(typed) and not Path(typed).is_absolute() and (here / typed).resolve() == path
    if below:
        os.environ[_STARTED] = f"{here}{os.pathsep}{path}"
    elif os.environ.get(_STARTED, "").endswith(f"{os.pathsep}{path}"):
        here, below = Path(os.environ[_STARTED].partition(os.pathsep)[0]), True
    names, folder = [path.stem], path.parent
    while _may_be_package(folder):
        if not ((folder / "__init__.py").exists() or (below and here in folder.parents)):
            break
        names.append(f"{folder.name}.{names[-1]}")
        folder = folder.parent
    return tuple(reversed(names))
