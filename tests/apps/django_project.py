"""The Django guide's project, built as its reader would: from Django's template and the page's blocks.

Django's settings belong to a process, so every test runs the project in processes of its own.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import django

HERE = Path(__file__).parent
GUIDES = HERE.parents[1] / "docs/guides"
PAGE = "".join((GUIDES / name).read_text(encoding="utf-8") for name in ("django_mail.md", "django.md"))
"""Both guides, in the order in which a reader follows them."""
OVERRIDES = """
import json, os
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
globals().update(json.loads(os.environ["SETTINGS"]))
if port := os.environ.get("SMTP_PORT"):
    EFFECTLOG.pop("EMAIL_BACKEND", None)
    if "MAILERS" in globals():
        MAILERS["default"]["OPTIONS"] = {"host": "127.0.0.1", "port": int(port)}
    else:
        EMAIL_HOST, EMAIL_PORT = "127.0.0.1", int(port)
"""


def build(folder: Path) -> Path:
    """Write the project, with the tasks, checks and scenarios of the tests beside the page's files."""
    start = [sys.executable, "-m", "django", "startproject", "site_", str(folder)]
    subprocess.run(start, check=True, env={"PATH": ""})
    (folder / "shop").mkdir()
    (folder / "shop" / "__init__.py").touch()
    for name, code in re.findall(r"^```py\n# (\S+\.py)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL):
        with (folder / (name if "/" in name else f"site_/{name}")).open("a") as file:
            text = code.replace("django.tasks", "django_tasks") if django.VERSION < (6,) else code
            file.write(text.replace("order.save()", "time.sleep(float(os.getenv('PAUSE', 0))); order.save()"))
    tasks = folder / "shop" / "tasks.py"
    tasks.write_text(f"import time\n{tasks.read_text()}\nimport shop.more\n")
    with (folder / "site_" / "settings.py").open("a") as file:
        file.write(f"import django\n{OVERRIDES}")
    files = {"more_tasks": "more", "checks": "test_more", "keyed_tasks": "keyed", "plain_calls": "plain"}
    files |= {name: name for name in ("scenarios", "once_in_atomic", "own_tests", "backend_checks")}
    files |= {"charge_in_atomic": "charge_in_atomic", "pytest_order": "test_order"}
    files |= {"ten_minutes": "ten_minutes", "written_tables": "written_tables"}
    for source, name in files.items():
        shutil.copy(HERE / f"django_{source}.py", folder / "shop" / f"{name}.py")
    return folder


class Project:
    """A copy of the built project, with its own database."""

    def __init__(self, built: Path, folder: Path) -> None:
        self.folder = Path(shutil.copytree(built, folder))
        self.settings: dict[str, Any] = {}
        self.environment = {"DJANGO_SETTINGS_MODULE": "site_.settings", "PYTHONUNBUFFERED": "1"}
        self.store = str(self.folder / "db.sqlite3")

    def use_postgres(self, url: str) -> None:
        parts = urlsplit(url)
        server = {"HOST": parts.hostname, "PORT": parts.port, "USER": parts.username, "NAME": parts.path[1:]}
        server["PASSWORD"] = parts.password or "p@ss/w:rd #&+"
        self.settings["DATABASES"] = {"default": {"ENGINE": "django.db.backends.postgresql", **server}}
        self.store = url

    @contextmanager
    def started(self, *words: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
        """Run Python with these arguments until the block ends. Both outputs go to ``stdout``."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        environment = inherited | self.environment | {"SETTINGS": json.dumps(self.settings)} | variables
        with subprocess.Popen(
            [sys.executable, *words], cwd=self.folder, env=environment,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        ) as process:  # fmt: skip
            try:
                yield process
            finally:
                process.kill()

    def run(self, *words: str, status: int = 0, **variables: str) -> str:
        with self.started(*words, **variables) as process:
            output = process.communicate(timeout=100)[0]
        assert process.returncode == status, output
        return output

    def scenario(self, name: str, *words: str, status: int = 0, **variables: str) -> str:
        """Call a function of ``django_scenarios``, after creating the tables."""
        return self.run("-m", "shop.scenarios", name, *words, status=status, **variables)


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """Return the process's output up to the line that has the text."""
    seen = ""
    for line in process.stdout or ():
        seen += line
        if text in line:
            return seen
    raise AssertionError(f"the process ended without printing {text!r}:\n{seen}")
