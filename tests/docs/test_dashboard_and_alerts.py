"""The board and the alerts ask for names and labels that a worker really shows."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from effectlog import EffectLog, Retry, RunHeld, durable_task, effect
from effectlog._core import telemetry
from effectlog.destinations import STRIPE

pytest.importorskip("prometheus_client")

from prometheus_client.parser import text_string_to_metric_families
from support.allowed_warnings import allows
from support.manual import read_page

pytestmark = allows("no-key")

FILES = Path(__file__).parents[2] / "examples" / "deployment"
ALERTS = (FILES / "alerts.yaml").read_text(encoding="utf-8")
OF_PROMETHEUS = {"job", "instance", "le"}


@effect(key="pay:{order}", destination=STRIPE)
async def pay(order: str) -> str:
    return order


@effect(key="mail:{order}", in_doubt="hold")
async def mail(order: str) -> None:
    raise ConnectionError("no answer")


@effect(key="call:{order}", retry=Retry(max_attempts=2, delay=0.0))
async def call(order: str) -> None:
    raise ConnectionError("no answer")


@durable_task(name="board.sells", retry=Retry(max_attempts=2, delay=0.0))
async def sells(order: str) -> None:
    await pay(order)
    await call(order)


@durable_task(name="board.mails")
async def mails(order: str) -> None:
    await mail(order)


def queries() -> Iterator[str]:
    board = json.loads((FILES / "grafana.json").read_text(encoding="utf-8"))
    for panel in board["panels"]:
        yield from (target["expr"] for target in panel.get("targets", ()))
    yield from (one["query"] for one in board["templating"]["list"] if one["type"] == "query")
    (group,) = yaml.safe_load(ALERTS)["groups"]
    yield from (rule["expr"] for rule in group["rules"])


def asked(query: str) -> tuple[set[str], set[str]]:
    """The names and the labels of a query."""
    names = set(re.findall(r"effectlog_\w+|\bup\b", query))
    labels = {label for by in re.findall(r"\bby \(([^)]*)\)", query) for label in re.split(r",\s*", by)}
    labels |= set(re.findall(r"(\w+)\s*(?:=~|!~|!=|=(?!=))", query))
    return names, labels


async def shown(folder: Path) -> dict[str, set[str]]:
    """What a worker shows to which everything has happened: the names, each with its labels."""
    database = str(folder / "board.db")
    async with EffectLog(database) as log:
        counts = telemetry.scrape(log.run_service.engine.store.name, lambda: True)
        assert counts is not None
        try:
            with pytest.raises(Exception, match="no answer"):
                await log.run(sells, "a")
            with pytest.raises(RunHeld):
                await log.run(mails, "b")
            await log.pause_destination(STRIPE, by="ann")
            text = counts.text("")[1].decode()
        finally:
            counts.end()
    found: dict[str, set[str]] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            found.setdefault(sample.name, set()).update(sample.labels)
    return found


RARE: dict[str, Any] = {
    "effectlog_takeovers_total": {"task", "reason"},
    "effectlog_lease_losses_total": {"task"},
    "up": set(),
}
"""Only where a worker dies, which the tests of telemetry show; the last one is Prometheus' own."""


async def test_every_query_has_an_answer(tmp_path: Path) -> None:
    found = await shown(tmp_path) | RARE
    for query in queries():
        names, labels = asked(query)
        assert names, query
        for name in names:
            assert name in found, query
            assert labels <= found[name] | OF_PROMETHEUS, query


async def test_every_metric_but_the_takeover_duration_must_be_in_a_query(tmp_path: Path) -> None:
    names = {name for query in queries() for name in asked(query)[0]}
    families = {re.sub(r"_(?:bucket|count|sum)$", "", name) for name in names}
    ours = {re.sub(r"_(?:bucket|count|sum)$", "", name) for name in await shown(tmp_path)}
    missing = {name for name in ours - families if name.startswith("effectlog_") and "_created" not in name}
    assert missing <= {"effectlog_takeover_duration_seconds"}


# Danger: a night goes wrong and no alert fires, or one fires where nothing is wrong.
# Prometheus' own ``promtool`` evaluates the rules against the series that workers show in such a night.

PROMTOOL = shutil.which("promtool")
BY = 'instance="a",job="shop-worker"'
DOWN, PAUSED = (
    f'effectlog_destinations_paused{{{BY},destination="bank",reason="{reason}"}}'
    for reason in ("automatic", "manual")
)
FAILING = f'effectlog_runs_failing{{{BY},task="mail"}}'
QUIET = {
    DOWN: "0x200",
    PAUSED: "0x200",
    f"up{{{BY}}}": "1x200",
    f"effectlog_worker_ready{{{BY}}}": "1x200",
    f'effectlog_attempts_total{{{BY},task="mail",outcome="succeeded"}}': "0x200",
    f'effectlog_attempts_total{{{BY},task="mail",outcome="released"}}': "0x200",
    f'effectlog_due_oldest_age_seconds{{{BY},task="mail"}}': "0x200",
    f'effectlog_runs_failed{{{BY},task="mail"}}': "2x200",  # Of last week.
    FAILING: "0x200",
    f"effectlog_doubts_undecided{{{BY}}}": "0x200",
    f"effectlog_question_oldest_age_seconds{{{BY}}}": "0x200",
}
"""What Prometheus gets each minute while all is well."""
GONE = {series: values.replace("x200", "x30 stale") for series, values in QUIET.items()}
"""After half an hour it gets nothing more."""
GROWS = "0x30 60+60x170"


def but(**changes: str) -> dict[str, str]:
    """A quiet night but for the metrics whose names begin like this."""
    return {
        series: next((values for name, values in changes.items() if series.startswith(name)), usual)
        for series, usual in QUIET.items()
    }


RESTART = but(effectlog_doubts="0x30 1x9 stale 1x160", up="1x40 0 1x160")
NIGHTS: dict[str, tuple[dict[str, str], int, set[str]]] = {
    "nothing happens": (QUIET, 40, set()),
    "the store is away": (
        GONE | {f"up{{{BY}}}": "1x200", f"effectlog_worker_ready{{{BY}}}": "1x30 0x170"},
        34,
        {"NoWorkerIsReady"},
    ),
    "all workers are dead": (GONE | {f"up{{{BY}}}": "1x30 0x170"}, 34, {"NoWorkerAnswers"}),
    "the workers are gone with their addresses": (GONE, 34, {"NoWorkerAnswers"}),
    "a release without the module": (
        but(effectlog_attempts="0x30 stale", effectlog_due=GROWS),
        35,
        {"NoWorkerKnowsTheTask"},
    ),
    "nobody takes the runs": (but(effectlog_due=GROWS), 47, {"RunsWaitTooLong"}),
    "a release that can't read what the last one recorded": (
        but(
            **{
                'effectlog_attempts_total{instance="a",job="shop-worker",task="mail",outcome="rel': "0x30 1+1x170"
            }
        ),
        50,
        {"RunsAreGivenBack"},
    ),
    "a deploy that gives runs back": (
        but(
            **{
                'effectlog_attempts_total{instance="a",job="shop-worker",task="mail",outcome="rel': "0x30 9x170"
            }
        ),
        40,
        set(),
    ),
    "the first dead letter": (but(effectlog_runs_failed="0x30 1x170"), 31, {"DeadLetters"}),
    "a dead letter of a worker that ended before anybody saw it": (
        GONE
        | {
            series.replace('"a"', '"b"'): f"_x33 {values}"
            for series, values in but(effectlog_runs_failed="3x170").items()
        },
        35,
        {"DeadLetters"},
    ),
    "a deploy beside old dead letters": (
        GONE | {series.replace('"a"', '"b"'): f"_x31 {values}" for series, values in QUIET.items()},
        35,
        set(),
    ),
    "a dead letter of hours ago": (but(effectlog_runs_failed="0x30 1x170"), 100, set()),
    "a run that keeps failing": (QUIET | {FAILING: "0x30 1x170"}, 32, {"RunsKeepFailing"}),
    "such a run during an attempt": (QUIET | {FAILING: "0x30 1x9 0 1x160"}, 41, {"RunsKeepFailing"}),
    "such a run has succeeded": (QUIET | {FAILING: "0x30 1x9 0x160"}, 47, set()),
    "an outage of the outbox": (QUIET | {FAILING.replace("mail", "effectlog.outbox"): "1x200"}, 40, set()),
    "a question for ten minutes": (but(effectlog_question=GROWS), 41, set()),
    "a question that nobody reads": (but(effectlog_question=GROWS), 95, {"QuestionsWait"}),
    "a doubt that needs a person": (but(effectlog_doubts="0x30 1x170"), 33, {"DoubtsNeedAPerson"}),
    "that doubt while its only worker restarts": (RESTART, 41, {"DoubtsNeedAPerson"}),
    "that doubt just after the restart": (RESTART, 42, {"DoubtsNeedAPerson"}),
    "a doubt of under a minute": (but(effectlog_doubts="0x30 1 0x169"), 33, set()),
    "that doubt is resolved": (but(effectlog_doubts="0x30 1x9 0x160"), 42, set()),
    "an outage without dead letters": (QUIET | {DOWN: "0x30 1x170"}, 34, {"DestinationIsDown"}),
    "an outage of a minute": (QUIET | {DOWN: "0x30 1 1 0x160"}, 32, set()),
    "a pause for maintenance": (QUIET | {PAUSED: "0x30 1x170"}, 60, set()),
    "a forgotten pause": (QUIET | {PAUSED: "0x30 1x170"}, 95, {"DestinationStaysPaused"}),
    "a worker of two is gone": (
        QUIET | {'up{instance="b",job="shop-worker"}': "1x30 0x170"},
        45,
        {"WorkerIsMissing"},
    ),
}
"""What the workers show, the minute at which somebody looks, and the alerts that fire then."""


def test_the_page_lists_each_alert_with_its_severity() -> None:
    (group,) = yaml.safe_load(ALERTS)["groups"]
    listed = re.findall(r"(?m)^\| `(\w+)` \|.*\| (\w+) \|$", read_page("operations/monitoring.md"))
    assert listed == [(rule["alert"], rule["labels"]["severity"]) for rule in group["rules"]]


@pytest.mark.skipif(PROMTOOL is None, reason="needs promtool, which comes with Prometheus")
def test_each_night_sets_off_its_alert_and_no_other(tmp_path: Path) -> None:
    check_nights(ALERTS, NIGHTS, tmp_path)


@pytest.mark.skipif(PROMTOOL is None, reason="needs promtool, which comes with Prometheus")
def test_the_pages_rule_leaves_out_the_task_with_declines_and_no_other(tmp_path: Path) -> None:
    (shown,) = re.findall(r"(?s)```yaml\n(.*?)```", read_page("operations/monitoring.md"))
    rules = yaml.safe_load(ALERTS)
    (rule,) = [one for one in rules["groups"][0]["rules"] if one["alert"] == "DeadLetters"]
    rule |= yaml.safe_load(shown)
    declines = {f'effectlog_runs_failed{{{BY},task="shop.pay"}}': "0x30 1+1x170"}
    nights = {
        "declines": (QUIET | declines, 35, set()),
        "another task too": (but(effectlog_runs_failed="0x30 1x170") | declines, 35, {"DeadLetters"}),
    }
    check_nights(yaml.safe_dump(rules), nights, tmp_path)


def check_nights(rules: str, expected: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "alerts.yaml").write_text(rules, "utf-8")
    nights = [
        {
            "name": name,
            "interval": "1m",
            "input_series": [{"series": series, "values": values} for series, values in shown.items()],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": f"{minute}m",
                    "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
                }
            ],
        }
        for name, (shown, minute, alerts) in expected.items()
    ]
    wanted = {"rule_files": ["alerts.yaml"], "evaluation_interval": "1m", "tests": nights}
    (tmp_path / "nights.yaml").write_text(yaml.safe_dump(wanted), "utf-8")
    done = subprocess.run(
        [str(PROMTOOL), "test", "rules", "nights.yaml"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
