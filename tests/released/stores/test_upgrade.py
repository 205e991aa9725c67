"""Danger: this build reads a stored run as something else than the build that stored it, or sends again what
that one had sent."""

from __future__ import annotations

import asyncio
import importlib
import sys
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.polling import eventually_sync
from support.postgres_server import copied_database
from support.released_builds import FIRST, LATEST, SECOND
from support.released_stores import FOLDER, SAMPLES, contents, differences, expected, requests, restored
from support.terminal import Terminal

from effectlog import (
    ActionRefused,
    Applied,
    EffectConflict,
    EffectLog,
    IdempotencyConflict,
    NotApplied,
    RunPurged,
    RunSummary,
    Task,
)
from effectlog._core import carried
from effectlog.sync import SyncLog
from effectlog.testing.crash_rounds import File
from effectlog.testing.crash_schemas import Schema

WITH_CONTEXT = [one for one in SAMPLES if one.parent.name not in ("647e976", "6eef58e", "9405030", "19ea5af")]
"""The stores that have the columns for carried values and error fields."""
WITH_PAUSES = [one for one in WITH_CONTEXT if one.parent.name != "bfe8697"]
"""The stores that have paused destinations and kept keys."""
WITH_ORIGINS = [one for one in SAMPLES if one.parent.name in ("d09dba9", "33c9c73", "ed0e7ae", "c800f8d")]
"""The stores whose kept keys know their correlation ids and parents. They have today's schema."""
YEARS = 1e9
"""Seconds after which every sleep and deadline is over."""
FAR_OFF = {"delayed", "later"}
"""The runs that are due in decades."""
UNDONE = {"undone", "killed-undo", "undoable"}
"""The runs that stay failed. The undo of the first has ended, and that of the last has not begun."""
ANSWER = {"name": "Lampe", "cents": 3}
ENDS = {
    "killed-charge": "['ch_killed-charge', 'charged killed-charge']",
    "killed-wire": "['ch_killed-wire', 'wired killed-wire']",
    "killed-transfer": "['ch_killed-transfer', 'found killed-transfer']",
    "asked-bank": "['ch_asked-bank', 'found asked-bank']",
    "held": "['ch_held', 'wired held']",
    "held-anew": "['ch_held-anew', 'wired held-anew']",
    "failed": "'mended failed'",
    "retried": "'mended retried'",
    "closed": "'mended closed'",
    "outlived": "'mended outlived'",
    "chosen-failed": "'billed chosen-failed for day 4'",
    "unsealed": "['ch_unsealed', 8, Line(name='Lampe', cents=3, colour=<Colour.RED: 'rot'>)]",
    "answered-last": "['ch_answered-last', 13, Line(name='Lampe', cents=3, colour=<Colour.RED: 'rot'>)]",
    "too-late": "['too late', None]",
    "asleep": "'ch_asleep-after'",
    "asked": "'paid out asked'",
    "asked-again": "'paid out asked-again'",
    "approved-last": "'paid out approved-last'",
    "rejected-last": "'Ada: zu teuer'",
    "parent": "'ch_parent/child and wired parent/child'",
    "bereaved": "'ch_bereaved/child and wired bereaved/child'",
    "mislaid": "'found again'",
    "trickle-3": "'trickled trickle-3'",
    "put-off": "'served put-off'",
    "paused": "'served paused'",
    "down-1": "'served down-1'",
    "sharing": "['credited quick', 'credited slow-1', 'credited slow-2']",
    "later-values": str(
        [
            "Safe <b>ü</b>",
            "Count 3",
            "Options {'a': (1,)}",
            "PosixPath /rechnungen/№ 7.pdf",
            "Money Money(1999)",
        ]
    ),
    "failed-over": "[111, 111, 'failed-over/b']",
    "all-down": "['all-down/a']",
    "collected": "'all sent'",
    "other-effect": "'other-effect/b'",
    "other-run": "'other-run/b'",
    "diverged": "'diverged/b'",
    "acme": "['code of acme', 'run of acme', 'acme']",
    "acme/step": "'served acme'",
    "line-3": "['line-2', 'line-1']",
    "not-found": "True",
    "hurried": "'mailed hurried'",
    "killed-fallback": "'charged killed-fallback'",
    "declined-late-waiting": "'declined'",
    "declined-late-held": "'declined'",
    **dict.fromkeys(("counted-held", "counted-runs-held", "grouped-failed", "grouped-retried"), "'all sent'"),
    "astray-waiting": "'ch_astray-waiting/new'",
    "untracked-waiting": "'ch_untracked-waiting'",
    **dict.fromkeys(("written-waiting", "written-held"), "'filled'"),
    "concealed-waiting": "True",
    "logins-failed": "'paid logins-failed'",
    "bare-waiting": "'ch_bare-waiting'",
    **{f"{kind}-held": f"'wired {kind}-held'" for kind in ("over", "careful", "warned", "told")},
    **{
        f"{kind}-{state}": result.format(f"{kind}-{state}")
        for kind, result, states in [
            ("over", "'ch_{}'", "waiting failed retried timeout-waiting timeout-failed"),
            ("careful", "'ch_{}'", "waiting failed retried"),
            ("warned", "'ch_{}/new'", "waiting failed retried"),
            ("refunded", "'ch_{}/shipping'", "failed retried"),
            ("unmailed", "'paid before'", "failed retried"),
            ("bare", "'charged {}'", "held patient failed retried unsent-patient unsent-failed bug-failed"),
            ("bare-once", "'charged {}'", "failed bug-retried"),
            ("killed", "'charged {}'", "bare"),
            ("acme", "['ch_{}', 'acme']", "waiting failed retried"),
            ("acme", "['wired {}', 'acme']", "held"),
        ]
        for state in states.split()
    },
}
"""What some runs return that had not succeeded when the store was left."""


def name_of(sample: Path) -> str:
    return f"{sample.parent.name} {sample.name}"


@pytest.fixture(params=SAMPLES, ids=name_of)
def sample(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture
def store(sample: Path, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[str]:
    """The address of a copy of the sample's store."""
    if sample.name == "sqlite":
        yield restored(sample, tmp_path)
    else:
        with copied_database(request.getfixturevalue("postgres_url")) as url:
            yield restored(sample, url)


@pytest.fixture
def app(own_schedules: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The application whose runs are stored. It declares schedules, so each test imports it anew."""
    monkeypatch.setattr(carried, "declared", {})
    monkeypatch.syspath_prepend(FOLDER)
    monkeypatch.setenv("COMPAT_LEDGER", str(tmp_path / "ledger.jsonl"))
    yield importlib.import_module("compat_app")
    del sys.modules["compat_app"]


@pytest.mark.gate_runs("* sqlite", f"{FIRST} postgres", f"{SECOND} postgres", f"{LATEST} postgres")
def test_every_run_is_read_as_it_was(sample: Path, store: str, app: Any) -> None:
    with EffectLog(store, fingerprint_secret=app.SECRET) as opened:
        assert differences(expected(sample), contents(opened.sync)) == {}


@pytest.mark.gate_runs("* sqlite", f"{LATEST} postgres")
def test_a_known_key_returns_its_stored_run_and_a_purged_key_makes_a_new_one(store: str, app: Any) -> None:
    tasks = {name: task for task in vars(app).values() if isinstance(task, Task) for name in task.spec.names}
    with EffectLog(store, fingerprint_secret=app.SECRET) as opened:
        log = opened.sync
        runs = log.list_runs(limit=10_000)
        for run in runs:
            key = run.idempotency_key
            if key is not None and not key.startswith(("event-", "dead:", "held:", "tick:", "lent-")):
                args = log.get_run(run.id).record().args
                args = {"order": key} if key.startswith("chosen") else args  # Its day was a default.
                token = app.tenant.set("acme" if key.startswith("acme") else "default")
                again = log.enqueue(tasks[run.task].with_options(idempotency_key=key), **args)
                app.tenant.reset(token)
                assert (again.id, again.created) == (run.id, False)
        for event in ("event-1", "event-2"):
            emitted = log.emit("order.placed", app.ORDER, idempotency_key=event)
            assert {run.id for run in emitted} == {run.id for run in runs if run.idempotency_key == event}
        assert log.enqueue(app.buy.with_options(idempotency_key="purged"), "purged").created


@pytest.mark.gate_runs("* sqlite", f"{LATEST} postgres")
@pytest.mark.parametrize("sample", WITH_CONTEXT, ids=name_of)
def test_a_stored_failure_keeps_its_fields_and_its_tenant(store: str, app: Any) -> None:
    with EffectLog(store, fingerprint_secret=app.SECRET):
        with pytest.raises(IdempotencyConflict, match="tenant"):
            app.is_refused("acme/step")
        token = app.tenant.set("acme")
        with pytest.raises(app.Refused) as raised:
            app.is_refused("acme/step")
        app.tenant.reset(token)
    assert raised.value.code == "run of acme"


@pytest.mark.gate_runs("* sqlite", f"{LATEST} postgres")
@pytest.mark.parametrize("sample", WITH_PAUSES, ids=name_of)
def test_a_pause_and_the_kept_keys_still_hold(store: str, app: Any) -> None:
    with EffectLog(store, fingerprint_secret=app.SECRET) as opened:
        log = opened.sync
        assert {one.name: one.paused_by for one in log.list_limits()}["paused-bank/v1"] == "Ada"
        for key, order in (("kept", "kept"), ("erased", "any other order")):
            with pytest.raises(RunPurged) as raised:
                log.run(app.buy.with_options(idempotency_key=key), order)
            assert raised.value.state == "succeeded"
        with pytest.raises(IdempotencyConflict):
            log.enqueue(app.buy.with_options(idempotency_key="kept"), "any other order")
    assert not app.LEDGER.exists()


@allows("purge")
@pytest.mark.parametrize("sample", WITH_ORIGINS, ids=name_of)
def test_a_kept_key_is_found_by_its_correlation_id_and_by_its_parent(store: str, app: Any) -> None:
    with EffectLog(store, fingerprint_secret=app.SECRET) as opened:
        log = opened.sync
        assert len(log.erase(correlation_id="№ kept").erased) == 1
        parent = log.find_run(app.fails_after_its_child, "outlived")
        log.purge(0, "failed")
        assert len(log.erase([parent.id]).erased) == 2
        for key in ("kept", "outlived/child"):
            assert not log.enqueue(app.buy.with_options(idempotency_key=key), "any other order").created


@pytest.mark.slow
@pytest.mark.gate_runs(f"{FIRST} *", f"{LATEST} sqlite")
@pytest.mark.parametrize(
    # Commands are slow on PostgreSQL, and these stores have no other tables than the one before them.
    "sample",
    [sample for sample in SAMPLES if name_of(sample) not in ("9405030 postgres", "19ea5af postgres")],
    ids=name_of,
)
def test_commands_migrate_and_read_the_store_of_an_earlier_build(
    sample: Path, store: str, tmp_path: Path
) -> None:
    terminal, runs = Terminal(tmp_path, store), expected(sample)["runs"]
    first = "was up to date" if sample in WITH_ORIGINS else "is brought up to date by 00"
    assert f"the schema {first}" in terminal.inside("migrate").out
    listed = terminal.inside("runs", "--limit", "1000", "--json").json
    assert {run["id"] for run in listed} == runs.keys()
    for run_id in {run["state"]: run_id for run_id, run in runs.items()}.values():
        assert run_id in terminal.inside("show", run_id).out
    doubts = terminal.inside("doubts", "--json").json
    assert {"killed-charge", "held"} <= {doubt["effect"]["key"].partition(":")[2] for doubt in doubts}
    assert terminal.inside("questions").code == 0
    states = Counter(run["state"] for run in runs.values())
    assert terminal.inside("doctor", "--json").json["states"].items() >= states.items()


def with_its_warnings(sample: Path) -> Any:
    """The later samples have runs that make mistakes on purpose."""
    makes_them = "bare:bare-failed" in dict(requests(sample / "ledger.jsonl"))
    return pytest.param(sample, marks=[allows("no-key", "caught-doubt")] * makes_them)


def pay_by_card(app: Any) -> None:
    """Finish the runs that only a call can resume."""
    with pytest.raises(PermissionError):
        app.pays_by_card("lent-declined", "expired too")
    with pytest.raises(EffectConflict):
        app.pays_by_card("lent-doubt", "new")
    assert app.pays_by_card("lent-paid", "new") == "good"
    assert not app.LEDGER.exists()
    assert app.pays_by_card("lent-declined", "new") == "new"
    assert app.pays_by_card("lent-doubt", "slow") == "slow"


@pytest.mark.slow
@pytest.mark.gate_runs("* sqlite", f"{FIRST} postgres", f"{SECOND} postgres", f"{LATEST} postgres")
@pytest.mark.parametrize("sample", [*map(with_its_warnings, SAMPLES)], ids=name_of)
def test_a_worker_finishes_stored_runs_and_resends_no_completed_effect(
    sample: Path, store: str, app: Any
) -> None:
    stored = expected(sample)["runs"]
    undone = {id_: run["idempotency_key"] for id_, run in stored.items() if run["idempotency_key"] in UNDONE}
    with EffectLog(store, fingerprint_secret=app.SECRET) as opened:
        for run_id, order in undone.items():
            if order == "undoable":
                opened.sync.get_run(run_id).undo(by="Ada")
            with pytest.raises(ActionRefused, match="its undo has begun"):
                opened.sync.get_run(run_id).retry()
        if opened.sync.list_runs(task=app.pays_by_card):
            pay_by_card(app)
        stopped = bring_to_their_ends(opened.sync, store, stored.keys() - undone.keys())
        assert bool(stopped) == ("logins:logins-failed" in dict(requests(sample / "ledger.jsonl"))), (
            "a doubt without a key goes on unless the sample's build has stopped it"
        )
        found = contents(opened.sync)["runs"]
    ledger = requests(sample / "ledger.jsonl") + requests(app.LEDGER)
    sent = Counter(operation for _, operation in ledger)
    for run_id, before in stored.items():
        after, order = found[run_id], before["idempotency_key"]
        assert after["state"] == (
            "pending" if order in FAR_OFF else "failed" if order in UNDONE else "succeeded"
        )
        if before["state"] == "succeeded" or order in ENDS:
            assert after["result"] == ENDS.get(order, before["result"])
        check_requests(before, after, sent)
    for order in undone.values():
        # The request that was in doubt is sent again, under its operation id.
        cancelled = [what for what, _ in dict.fromkeys(ledger) if what.startswith(f"cancel:{order} ")]
        assert cancelled == [f"cancel:{order} {name} rot bk_{name}" for name in ("hotel", "flight", "train")]


def check_requests(before: dict[str, Any], after: dict[str, Any], sent: Counter[str]) -> None:
    """What was completed is as it was, what was in doubt kept its operation id, and all of it was counted."""
    effects = {effect["key"]: effect for effect in after["effects"]}
    for effect in before["effects"]:
        now = effects.pop(effect["key"])
        if effect["state"] == "completed" and effect["resolved_by"] == now["resolved_by"]:
            assert differences(effect, now) == {}
        if effect["key"] != "wire:held-anew":  # Ada has asked for another id.
            assert now["operation_id"] == effect["operation_id"]
        names = {effect["operation_id"], now["operation_id"], effect["key"]}  # Some send no id.
        assert now["requests"] == sum(sent[name] for name in names)
    assert all(effect["requests"] == sent[effect["operation_id"]] == 1 for effect in effects.values())


def bring_to_their_ends(log: SyncLog, store: str, run_ids: Any) -> list[str]:
    """Let a worker go on with the runs, in rounds: before each of them, people answer and years pass.

    Return the keys of the effects without a key whose doubts a retry has not got past.
    """
    stopped = []
    place = Schema(store, "effectlog") if store.startswith("postgresql:") else File(store)
    while unfinished := [
        run
        for run in log.list_runs(limit=10_000)
        if run.id in run_ids and run.state != "succeeded" and run.idempotency_key not in FAR_OFF
    ]:
        decide(log, unfinished)
        asyncio.run(place.let_time_pass(YEARS))
        with log.worker():
            eventually_sync(
                lambda: not any(is_at_work(run) for run in log.list_runs(limit=10_000)),
                timeout=600,
                interval=0.05,
            )
        for doubt in log.list_doubts():
            if doubt.state == "failed" and doubt.effect.key.startswith("bare:"):
                stopped.append(doubt.effect.key)
                log.resolve(doubt.run_id, doubt.effect.key, NotApplied(), by="Ada")
    return stopped


def is_at_work(run: RunSummary) -> bool:
    return run.state == "running" or (run.state == "pending" and run.due_at <= datetime.now(UTC))


def decide(log: SyncLog, runs: list[RunSummary]) -> None:
    """Approve, send, resolve and retry whatever waits for it."""
    for limit in log.list_limits():
        if limit.paused_by:
            log.resume_destination(limit.name)
    for question in log.list_questions():
        log.approve(question.run_id, question.effect_key, by="Ada", question=question.id)
    for doubt in log.list_doubts():
        if doubt.state == "held":
            log.resolve(doubt.run_id, doubt.effect.key, NotApplied(), by="Ada")
    for run in runs:
        if run.waiting is not None and run.waiting.kind == "signal" and run.waiting.until is None:
            log.send(run.id, run.waiting.key, ANSWER, by="Ada")
        elif run.error is not None and run.error.type == "effectlog.UnfitSignal":
            log.send(run.id, f"answer:{run.idempotency_key}", ANSWER, by="Ada")
        elif run.error is not None and run.error.type == "effectlog.EncodingError":
            log.resolve(run.id, f"mislay:{run.idempotency_key}", Applied("found again"), by="Ada")
        if run.state in ("failed", "cancelled"):
            log.get_run(run.id).retry()
