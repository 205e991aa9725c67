"""Danger: a broken setting opens a local file in each container, and each of them charges the order."""

from __future__ import annotations

import traceback
from collections import UserString
from contextlib import chdir, suppress
from pathlib import Path
from typing import Any

import pytest
from support.platforms import WINDOWS
from support.terminal import Terminal

from effectlog import ConfigurationError, EffectLog, durable_task, effect
from effectlog._base.inputs import check_store_path
from effectlog.store.sqlite import SqliteStore

URL = "postgresql://shop:hunter@127.0.0.1:1/shop"
DSN = "host=127.0.0.1 port=1 password=hunter"
BROKEN = [
    *("None", "null", "undefined", "false", "~", "[]", "**********", "None.db", "None/orders.db"),
    *("<nil>", "<no value>", "[object Object]", "sqlite:///None", "DATABASE_URL"),
    *("${DATABASE_URL}", "$DATABASE_URL", "$(DATABASE_URL)", "%DATABASE_URL%", "$env:DB", "${DATA}/a/b.db"),
    *("{{ .Values.url }}", "${{ secrets.URL }}", "{url}", "%(url)s", f"${{DB:-{URL}}}", "${DB-hunter}"),
    *(DSN, "host=db dbname=shop", "Server=db;Pwd=hunter", "password=hunter://", '{"password": "hunter"}'),
    *(f"DATABASE_URL={URL}", "EFFECTLOG_STORE=orders.db", "=orders.db", f"jdbc:{URL}", URL[10:]),
    *(f'"{URL}"', f"b'{URL}'", "b'orders.db'", f"('{URL}',)", "PosixPath('orders.db')", f"{URL[13:]}\r"),
    *("shop:hunter@db/shop", "shop:hunter/2@db", "db:5432", "localhost", "postgresql//shop:hunter@db/shop"),
    *("postgresql%3A%2F%2Fshop%3Ahunter%40db", "cG9zdGdyZXNxbDovL2Ri", "sqlite:///orders.db?key=hunter"),
    *("file:orders.db?mode=rwc", "file::memory:", ":memory", "orders.db\r", "~/orders.db", "'hunter'"),
]
RIGHT = [
    *("orders.db", "orders", "./orders.sqlite3", "new/folder/orders.db", ".orders", ":memory:", "注文.db"),
    *("none.db", "nonesuch", "nullable.db", "Nonesuch.db", "ORDERS.DB", "ORDERS_2027", "postgres.db"),
    *("ann@example.com.db", "tenant=acme.db", "host=web-1.db", "2027-01-08T13:23:16.db", "localhost.db"),
    *("Ann's orders.db", "orders (1).db", "[old] orders.db", "shop #2.db", "100%.db", "US$.db", "~orders.db"),
    *("M%C3%BCller%20GmbH.db", "{AB2F04E0-4F89-11D3-9A0C-0305E82C3301}.db", r"C:\Users\ann@corp\orders.db"),
]

charged: list[str] = []


@durable_task(key="order:{order}")
@effect(key="charge", in_doubt="hold")
def pay(order: str) -> None:
    charged.append(order)


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    charged.clear()


def pay_in(store: Any) -> None:
    with EffectLog(store, check_store=False):
        pay("A-1")


def refusal(store: Any) -> str:
    """Return the error's message, after checking that nothing in the error shows the password."""
    with pytest.raises(ConfigurationError) as refused:
        pay_in(store)
    error = refused.value
    assert "hunter" not in f"{traceback.format_exception(error)} {vars(error)} {error.__context__!r}"
    return str(error)


@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_setting_makes_no_file_and_shows_no_password(tmp_path: Path, name: str) -> None:
    refusal(name)
    if not WINDOWS:  # There a path reads "b:" as a drive, and drops some characters.
        refusal(Path(name))
        refusal(SqliteStore(name))
    assert (charged, list(tmp_path.iterdir())) == ([], [])


@pytest.mark.parametrize("store", [Path(URL), Path("app") / URL, URL.encode(), UserString(URL)], ids=type)
def test_a_url_in_another_type_is_refused_without_its_password(store: object) -> None:
    refusal(store)


def test_a_url_is_refused_as_a_path_even_after_the_program_has_created_its_folders() -> None:
    with suppress(OSError):  # Windows allows no colon.
        Path(URL).parent.mkdir(parents=True)
    assert "URL" in refusal(Path(URL))
    assert "URL" in refusal(SqliteStore(URL))


@pytest.mark.parametrize("name", [name for name in RIGHT if WINDOWS or "\\" not in name])
def test_a_right_name_is_accepted(name: str) -> None:
    assert check_store_path(name) is None


@pytest.mark.parametrize("folder", ["None", "{{cookiecutter.name}}", "$HOME", "job@2", "host=db"])
def test_an_existing_folder_may_have_an_odd_name(tmp_path: Path, folder: str) -> None:
    (tmp_path / folder).mkdir()
    assert check_store_path(str(tmp_path / folder / "orders.db")) is None


@pytest.mark.parametrize("name", ["None", "${DATABASE_URL}", DSN])
def test_two_containers_charge_once_after_the_setting_is_corrected(tmp_path: Path, name: str) -> None:
    for container in ("one", "two"):
        Path(container).mkdir()
        with chdir(container):
            try:
                pay_in(name)
            except ConfigurationError:
                assert "Correct the name where it is set" in refusal(name)
                pay_in(tmp_path / "shared.db")
    assert charged == ["A-1"]


def test_an_intended_name_opens_once_its_file_exists() -> None:
    assert "create the empty file first" in refusal("None")
    Path("None").touch()
    for store in ("None", Path("None"), SqliteStore("None")):
        pay_in(store)
    assert charged == ["A-1"]


def test_a_store_that_an_earlier_mistake_made_is_not_listed() -> None:
    for name in (DSN, "orders.db"):
        Path(name).touch()
        Path(f"{name}-owners").mkdir()
    assert "The same directory has 'orders.db'." in refusal("None")


def test_a_call_without_a_log_refuses_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EFFECTLOG_STORE", "undefined")
    with pytest.raises(ConfigurationError, match="no store was made"):
        pay("A-1")
    assert charged == []


@pytest.mark.parametrize("command", ["migrate", "doctor", "check-store", "worker json", "backup copy.db"])
def test_a_command_refuses_a_connection_string(tmp_path: Path, command: str) -> None:
    for terminal, option in ((Terminal(tmp_path, DSN), ()), (Terminal(tmp_path), ("--store", DSN))):
        done = terminal.inside(*command.split(), *option)
        assert (done.code, "connection string" in done.err, "hunter" in done.err) == (1, True, False)
    assert list(tmp_path.iterdir()) == []
