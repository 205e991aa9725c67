"""Runs a file of tests in a process of its own, because it configures Django."""

import os
import subprocess
import sys
from pathlib import Path

CHECKS = Path(__file__).parents[1] / "apps" / "django_mails.py"


def check(folder: Path, selected: str, file: Path = CHECKS, **variables: str) -> None:
    (folder / "pytest.ini").touch()
    options = ["-c", "pytest.ini", "--noconftest", "--basetemp=base", "--tb=short", "--disable-warnings"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}  # pytest-django would catch the mail.
    command = [sys.executable, "-m", "pytest", *options, "--show-capture=no", "-k", selected, str(file)]
    subprocess.run(command, cwd=folder, env=environment, check=True)
