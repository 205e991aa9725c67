"""Runs the codec of the page "Personal data" in logs, commands and workers."""

import importlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import httpx
import pytest
from cryptography.fernet import Fernet
from support.allowed_warnings import allows
from support.manual import read_page
from support.markers import KEYS, marker, plant, scan
from support.on_each_store import reached, store
from support.own_tasks import own_schedules
from support.polling import eventually
from support.snippets import code_blocks
from support.terminal import Terminal

from effectlog import CodecUnavailable, EffectLog, EffectLogError, IdempotencyConflict, JsonCodec
from effectlog.cli.main import COMMANDS, command_line
from effectlog.ui import asgi

pytestmark = allows("no-key")

__all__ = ["own_schedules", "store"]

PAGE = read_page("operations/personal_data.md")
OLD, NEW = Fernet.generate_key().decode(), Fernet.generate_key().decode()
CODEC = ("--codec", "vault:codec")
READABLE = KEYS | {"effect_key", "fact_key", "timer_key", "signal_key", "concurrency_key", "correlation_id"}
READABLE |= {
    "task_error_text",
    "effect_error_text",
    "doubt_error_text",
    "question",
    "reason",
    "by",
    "evidence",
}
SHOP = """
import os
from effectlog import EffectLog, Retry, durable_task, effect
from vault import codec

@effect(key="pay", in_doubt="hold")
def pay(answers: bool) -> str:
    if not answers:
        raise TimeoutError
    return "po_1"

@durable_task(retry=Retry(delay=0))
def payout(iban: str, answers: bool = False) -> str:
    return pay(answers)

@durable_task(key="greet:{number}", retry=Retry(max_attempts=1))
def greet(name: str, number: int = 0) -> str:
    return name

def log():
    return EffectLog(os.environ["EFFECTLOG_STORE"], codec=codec)
"""


@pytest.fixture
def vault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_schedules: None) -> Iterator[Any]:
    (tmp_path / "vault.py").write_text(code_blocks(PAGE, "py")[0])
    (tmp_path / "vault_shop.py").write_text(SHOP)
    monkeypatch.setenv("VAULT_KEYS", f"{NEW},{OLD}")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("vault")
    for name in ("vault", "vault_shop"):
        sys.modules.pop(name, None)


@pytest.fixture
def shop(vault: Any) -> Any:
    return importlib.import_module("vault_shop")


async def test_only_what_the_page_lists_stays_readable(vault: Any, store: str) -> None:
    async with EffectLog(store, codec=vault.codec) as log:
        await plant(log)
    found = scan(store)
    assert set().union(*found.values()) == READABLE
    assert found.keys() <= set(re.findall(r"`(\w+\.\w+)`", PAGE.partition("## What stays readable")[2]))
    assert found["marks.value"] == {"question", "reason"}


def test_neighbouring_deploys_read_each_others_values(vault: Any) -> None:
    deploys = [JsonCodec(), vault.Encrypted([OLD], encrypts=False)]
    deploys += map(vault.Encrypted, ([OLD], [OLD, NEW], [NEW, OLD], [NEW]))
    for number, writer in enumerate(deploys):
        for reader in deploys[max(number - 1, 0) : max(number + 2, 5)]:
            assert reader.decode(writer.encode(("Ada", 1))) == ("Ada", 1)
    with pytest.raises(CodecUnavailable):
        deploys[2].decode(deploys[4].encode("Ada"))


async def test_a_kept_key_needs_the_old_fingerprint_secret_but_not_the_old_encryption_key(
    shop: Any, vault: Any, store: str
) -> None:
    async with EffectLog(store, codec=vault.Encrypted([OLD]), fingerprint_secret="old") as log:
        await log.run(shop.greet, "Ada")
        assert await log.purge(0, keep_keys=3_600) == 1
    async with EffectLog(store, codec=vault.Encrypted([NEW]), fingerprint_secret=("new", "old")) as log:
        assert not (await log.enqueue(shop.greet, "Ada")).created
        with pytest.raises(IdempotencyConflict):
            await log.enqueue(shop.greet, "Bob")
    async with EffectLog(store, codec=vault.Encrypted([NEW]), fingerprint_secret="new") as log:
        with pytest.raises(EffectLogError, match="another secret"):
            await log.enqueue(shop.greet, "Ada")
        assert await log.list_runs() == []


async def test_commands_read_and_write_with_the_codec(shop: Any, tmp_path: Path) -> None:
    terminal, export = Terminal(tmp_path), tmp_path / "export.csv"

    def output(*arguments: str) -> str:
        done = terminal.inside(*arguments, *CODEC)
        assert (done.code, "effectlog: " in done.err) == (0, False), done
        return done.out

    ids = [output("enqueue", "vault_shop:payout", f'["{marker("iban")}"]').strip() for _ in range(2)]
    async with EffectLog(terminal.store, codec=shop.codec) as log:
        runs = [await log.get_run(one) for one in ids]
        async with log.worker():
            paid = await reached(await log.enqueue(shop.payout, "DE", True), "succeeded")
            _, held = [await reached(run, "held") for run in runs]
        shown = output("show", ids[0])
        assert marker("iban") in shown
        assert re.search("effectlog resolve .* --codec vault:codec", shown)
        assert "compared 2 " in output("doctor", "--module", "vault_shop")
        for _ in range(2):
            output("send", ids[0], "go", f'"{marker("signal")}"', "--by", "ann")
        output("resolve", ids[0], "pay", "--applied", f'"{marker("answer")}"', "--by", "ann")
        export.write_text(
            f"ref,id\n{paid.effects[0].operation_id},po_1\n{held.effects[0].operation_id},po_2\n"
        )
        reconcile = ["reconcile", "--effect", "pay", "--csv", str(export), "--id-column", "ref"]
        reconcile += ["--value-column", "id", "--any-status", "--by", "ann"]
        assert "can't read the arguments" in terminal.inside(*reconcile).err
        output(*reconcile, "--apply", re.findall(r"--apply (\w+)", output(*reconcile))[0])
        async with log.worker():
            assert [await run.result(30) for run in runs] == [marker("answer"), "po_2"]
        assert (await log.run_service.stored(ids[1])).effects[0].result.startswith(b"gAAAA")
    assert scan(terminal.store) == {}


async def test_without_the_codec_values_are_not_called_damaged_and_writers_warn(
    shop: Any, tmp_path: Path
) -> None:
    terminal = Terminal(tmp_path)
    async with EffectLog(terminal.store, codec=shop.codec) as log, log.worker():
        run = await reached(await log.enqueue(shop.payout, "DE"), "held")
    async with terminal.log() as log:
        transport = httpx.ASGITransport(asgi(log, authorize=lambda *_: "ann"))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            page = (await client.get(f"/runs/{run.id}")).text
    for text in (page, terminal.inside("show", run.id).out, terminal.inside("show", run.id, "--json").out):
        assert "--codec" in text
        assert "damaged" not in text
    for command in (
        ("send", run.id, "go", "1", "--by", "ann"),
        ("resolve", run.id, "pay", "--applied", '"po_1"', "--by", "ann"),
        ("enqueue", "vault_shop:payout", '["DE"]'),
    ):
        done = terminal.inside(*command)
        assert (done.code, done.err.count(f"can't read the arguments of run {run.id}")) == (0, 1), done


@pytest.mark.usefixtures("vault")
def test_the_option_is_everywhere_and_refuses_mistakes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal = Terminal(tmp_path)
    for name in COMMANDS.keys() - {"demo"}:
        command = command_line.get_command(click.Context(command_line), name)
        assert "EFFECTLOG_CODEC" in [option.envvar for option in command.params], name
    for address, words in {NEW: "MODULE:NAME", "vault:os": "not a codec", "nowhere:x": "imported"}.items():
        done = terminal.inside("migrate", f"--codec={address}")
        assert (done.code, words in done.err, NEW in done.err) == (1, True, False)
    assert terminal.inside("migrate", "--codec", "effectlog:JsonCodec").code == 0
    worker = ("worker", "nowhere", "--log", "vault_shop:log")
    assert "--codec contradicts --log" in terminal.inside(*worker, *CODEC).err
    for address, words in {
        "effectlog:JsonCodec": "CODEC contradicts",
        "vault:codec": "nowhere can't",
    }.items():
        monkeypatch.setenv("EFFECTLOG_CODEC", address)
        assert words in terminal.inside(*worker).err


@pytest.mark.usefixtures("vault")
def test_a_plain_call_takes_the_codec_and_the_secret_from_the_environment(tmp_path: Path) -> None:
    terminal, program = Terminal(tmp_path), f"import vault_shop; vault_shop.greet({marker('name')!r})"
    environment = terminal.env | {"EFFECTLOG_CODEC": "vault:codec", "EFFECTLOG_FINGERPRINT_SECRET": OLD}
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment, check=True, timeout=60)
    assert scan(terminal.store) == {}
    assert marker("name") in terminal.inside("runs", "--json", *CODEC).out
    assert "another secret" in terminal.inside("enqueue", "vault_shop:greet", '["Ada"]', *CODEC).err


@pytest.mark.slow
async def test_a_worker_with_a_stale_key_leaves_runs_to_one_with_the_new_key(
    shop: Any, vault: Any, store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal = Terminal(tmp_path, store)
    monkeypatch.setenv("VAULT_KEYS", OLD)
    async with (
        EffectLog(store, codec=vault.codec) as log,
        EffectLog(store, codec=vault.Encrypted([OLD])) as old,
    ):
        runs = [await log.enqueue(shop.greet, "Ada", number) for number in range(10)]
        with terminal.worker(*CODEC, module="vault_shop"):
            assert await (await old.enqueue(shop.greet, "Bob", 10)).result(30) == "Bob"
            await eventually(
                lambda: "no key in VAULT_KEYS" in terminal.inside("show", runs[0].id).out,
                timeout=30,
                interval=0.05,
            )
            monkeypatch.setenv("VAULT_KEYS", f"{NEW},{OLD}")
            with terminal.worker(*CODEC, module="vault_shop"):
                assert [await run.result(60) for run in runs] == ["Ada"] * 10
        for run in runs:
            outcomes = [one.outcome for one in (await run.record()).attempts]
            assert {*outcomes[:-1]} == {"released"}
            assert len(outcomes) < 9
