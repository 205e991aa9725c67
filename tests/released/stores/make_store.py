"""Makes the folder of a commit beside this file: a store of each database as that build leaves it.

    .venv/bin/python tests/released/stores/make_store.py 8d6c0a2

``fill_store.py`` fills it, on that build. With a second word ``tenants``, ``tenants_app.py`` fills ``tenants/``.
"""

from __future__ import annotations

import gzip
import re
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

HERE = Path(__file__).parent
TESTS = HERE.parents[1]
sys.path.insert(0, str(TESTS))

from support.postgres_server import Server, binaries  # noqa: E402 - the folder of tests is no package
from support.released_builds import environment_of  # noqa: E402 - as above
from support.released_stores import STORES  # noqa: E402 - as above

_ONLY_FOR_ITS_OWN_VERSION = re.compile(r"^(\\(un)?restrict .*|SET transaction_timeout = 0;)\n", re.MULTILINE)


def make(commit: str, database: str, store: str) -> Path:
    """Fill an empty store, and return its folder of the sample."""
    sample = HERE / commit / database
    sample.mkdir(parents=True, exist_ok=True)
    ledger, expected = sample / "ledger.jsonl", sample / "expected.json.gz"
    ledger.unlink(missing_ok=True)
    environment = environment_of(commit)
    environment["PYTHONPATH"] += f":{TESTS}"
    environment |= {"COMPAT_LEDGER": str(ledger), "COMPAT_MAKING": "1"}
    with tempfile.TemporaryDirectory() as folder:  # Tracebacks are stored, and must not name this checkout.
        for program in ("compat_app.py", "fill_store.py"):
            shutil.copy(HERE / program, folder)
        command = [sys.executable, "fill_store.py", store, expected]
        subprocess.run(command, cwd=folder, env=environment, check=True)
    return sample


def make_tenants(commit: str, database: str, store: str, url: str) -> Path:
    """Let the tenants of the database at ``url`` fill a store, and return its folder of the sample."""
    sample = HERE / "tenants" / database
    sample.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as folder, (sample / "requests.txt").open("w") as requests:
        shutil.copy(HERE / "tenants_app.py", folder)
        for form in ("bare", "recipe"):
            command = [sys.executable, "tenants_app.py", url, store, form, "make"]
            subprocess.run(command, cwd=folder, env=environment_of(commit), stdout=requests, check=True)
    return sample


def keep(content: bytes, path: Path) -> None:
    path.write_bytes(gzip.compress(content, mtime=0))


def dumped(url: str) -> bytes:
    options = ("--schema=effectlog", "--inserts", "--no-owner", "--no-privileges")
    done = subprocess.run([binaries() / "pg_dump", *options, url], check=True, capture_output=True, text=True)
    return _ONLY_FOR_ITS_OWN_VERSION.sub("", done.stdout).encode()


def main(commit: str, kind: str = "") -> None:
    server = Server().start()
    fill = partial(make_tenants, url=server.url) if kind == "tenants" else make
    with tempfile.TemporaryDirectory() as folder:
        store = Path(folder) / "runs.db"
        sample = fill(commit, "sqlite", str(store))
        keep(store.read_bytes(), sample / STORES["sqlite"])
    sample = fill(commit, "postgres", server.url)
    keep(dumped(server.url), sample / STORES["postgres"])
    server.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
