"""What tests share: servers, processes that are killed and stopped, stores that fail, and what was seen of
them.

The programs that those processes run lie in ``tests/apps``. They are imported by a bare name, as a user's
are, for the name of a task and of a class is stored.
"""

import os
from pathlib import Path

ROOT = Path(__file__).parents[2]
APPS = ROOT / "tests" / "apps"


def with_support(environment: dict[str, str] | None = None, *folders: str) -> dict[str, str]:
    """The environment for a program that imports ``support``, and modules in these of its folders."""
    environment = environment or dict(os.environ)
    paths = [*(ROOT / "tests" / "support" / folder for folder in folders), ROOT / "tests"]
    return environment | {
        "PYTHONPATH": os.pathsep.join(map(str, [*paths, environment.get("PYTHONPATH", "")])).rstrip(
            os.pathsep
        )
    }
