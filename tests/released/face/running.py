"""What programs see of a log at work: exit statuses, JSON, spans, metrics, log fields, answers over HTTP."""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterable
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from support.polling import eventually_sync
from support.postgres_server import free_port
from support.telemetry_seen import Seen
from support.terminal import Terminal

from effectlog import Applied, EffectLog, telemetry

from . import shop

SHOP = shop.__name__


def at_work(folder: Path) -> dict[str, Any]:
    """Let the shop run on a new store in this folder, and return what there is to see."""
    terminal, door = Terminal(folder), f"127.0.0.1:{free_port()}"
    with terminal.log() as log:
        found = observed(log, terminal)
        commands = called(
            terminal, {"enqueue": (f"{SHOP}:buy", '["enqueued"]'), "emit": ("order.placed", '"sent"')}
        )
        options = ("--json", "--log-format", "json", "--health", door)
        with terminal.worker(*options, module=SHOP) as worker:
            runs = settled(log, "second")
            commands |= called(terminal, calls(runs, folder))
            found["health door"] = {path: get(door, path)[0] for path in ("/live", "/ready", "/other")}
            found["metrics page"] = metrics_page(door)
            worker.terminate()
            out, err = worker.communicate(timeout=30)
        found["log lines"] = sorted({name for line in err.splitlines() for name in json.loads(line)})
        commands["worker"] = {"status after SIGTERM": worker.returncode} | fields(json.loads(out))
    return found | {"commands": commands}


def settled(log: EffectLog, order: str) -> dict[str, str]:
    """Make a run of each task, and return their ids once each has come as far as it does by itself."""
    runs = {name: log.sync.enqueue(task, f"{order} {name}") for name, task in shop.TASKS.items()}
    eventually_sync(
        lambda: not {"pending", "running"} & {str(run.record().state) for run in runs.values()}, timeout=60
    )
    return {name: run.id for name, run in runs.items()}


def listed(names: dict[str, set[str]]) -> dict[str, list[str]]:
    return {name: sorted(inside) for name, inside in names.items()}


# --- OpenTelemetry and logging -----------------------------------------------------------------------


class Records(logging.Handler):
    """Keeps the names of the fields that ``extra`` adds to records."""

    def __init__(self) -> None:
        super().__init__()
        self.fields: set[str] = set()
        self._plain = vars(logging.makeLogRecord({})).keys() | {"message", "asctime", "taskName"}

    def emit(self, record: logging.LogRecord) -> None:
        self.fields.update(vars(record).keys() - self._plain)


def observed(log: EffectLog, terminal: Terminal) -> dict[str, Any]:
    """Watch a worker of this process that also takes over the run of one that was killed."""
    hung = log.sync.enqueue(shop.hang, "hung")
    with terminal.start("worker", SHOP, env={"FACE_HANGS": "1"}) as killed:
        try:
            eventually_sync(lambda: bool(hung.record().effects), timeout=60)
        finally:
            killed.kill()

    seen, records = Seen(), Records()
    telemetry.configure(tracer_provider=seen.tracer_provider, meter_provider=seen.meter_provider)
    logger = logging.getLogger("effectlog")
    logger.setLevel(logging.DEBUG)
    logger.addHandler(records)
    with log.sync.worker():
        hung.result(60)
        (emitted,) = log.sync.emit("order.placed", "emitted")
        held = log.sync.get_run(settled(log, "first")["held"])
        log.sync.resolve(held.id, "wire:first held", Applied("wired"), by="ann")
        held.result(60)
        emitted.result(60)
    metrics = {
        f"{name} in {metric['unit']}": {label for labels, _ in metric["points"] for label in labels}
        for name, metric in seen.metrics().items()
    }
    return {
        "spans": spans(seen),
        "metrics": listed(metrics),
        "fields of log records": sorted(records.fields),
    }


def spans(seen: Seen) -> dict[str, list[str]]:
    """Kind and name without what it is about: attributes, and those of events and links."""
    found: dict[str, set[str]] = {}
    for span in seen.spans:
        name = f"{span.kind.name.lower()} span {span.name.partition(' ')[0]}"
        found.setdefault(name, set()).update(span.attributes or {})
        for event in span.events:
            found.setdefault(f"{name}, event {event.name}", set()).update(event.attributes or {})
        for link in span.links:
            found.setdefault(f"{name}, link", set()).update(link.attributes or {})
    return listed(found)


# --- HTTP --------------------------------------------------------------------------------------------


def get(address: str, path: str) -> tuple[int, str]:
    connection = HTTPConnection(address)
    connection.request("GET", path)
    answer = connection.getresponse()
    return answer.status, answer.read().decode()


def metrics_page(address: str) -> dict[str, list[str]]:
    families = text_string_to_metric_families(get(address, "/metrics")[1])
    return listed(
        {
            f"{family.type} {family.name}": {name for s in family.samples for name in s.labels} - {"le"}
            for family in families
            if family.name.startswith("effectlog") and not family.name.endswith("_created")
        }
    )


# --- commands ----------------------------------------------------------------------------------------


def calls(runs: dict[str, str], folder: Path) -> dict[str, tuple[str, ...]]:
    """Every command that ends by itself, with its arguments."""
    export = folder / "export.csv"
    export.write_text("id,status\nx,paid\n", encoding="utf-8")
    by = ("--by", "ann")
    return {
        "runs": (),
        "show": (runs["held"],),
        "show --tree": (runs["parent"],),
        "doctor": (),
        "doubts": (),
        "questions": (),
        "limits": (),
        "schedules": (),
        "pause": (f"{SHOP}.yearly",),
        "resume": (f"{SHOP}.yearly",),
        "approve": (runs["approved"], "refund:second approved", *by),
        "reject": (runs["rejected"], "refund:second rejected", *by),
        "send": (runs["shipped"], "delivered:second shipped", '"yes"', *by),
        "ask": (SHOP, "--effect", "mail"),
        "reconcile": ("--effect", "wire", "--csv", str(export), "--id-column", "id", "--any-status", *by),
        "resolve": (runs["held"], "wire:second held", "--applied", '"wired"', *by),
        "retry": (runs["failed"],),
        "cancel": (runs["slow"],),
        "undo": (runs["rejected"], *by),
        "purge": ("--older-than", "1w"),
        "backup": (str(folder / "copy.db"),),
        "migrate": (),
        "check-store": (),
        "demo": (),
        "show, no such run": ("1234",),
        "resolve, not in doubt": (runs["bought"], "pay:second bought", "--not-applied", *by),
        "erase": (runs["bought"], "--yes"),
        "pause --destination": ("face-slow", *by),
        "resume --destination": ("face-slow",),
        "runs, no such option": ("--nonsense",),
        "runs, no such state": ("--state", "lost"),
    }


def called(terminal: Terminal, commands: dict[str, tuple[str, ...]]) -> dict[str, Any]:
    """The exit status of each, and the fields of its JSON."""
    found = {}
    for title, arguments in commands.items():
        call = terminal if title == "demo" else terminal.inside  # The demo handles signals.
        done = call(*title.partition(",")[0].split(), *arguments, "--json")
        found[title] = {"status": done.code} | (fields(done.json) if done.out else {})
    return found


def fields(value: Any) -> dict[str, list[str]]:
    """The fields of an object, or those of all objects of a list, with what is inside them."""
    paths = {path.strip(".") for path in paths_in(value)} - {""}
    inner = {path for path in paths if not any(other.startswith(f"{path}.") for other in paths)}
    return {"list" if isinstance(value, list) else "object": sorted(inner)}


def paths_in(value: Any, path: str = "") -> Iterable[str]:
    match value:
        case dict():
            for name, inside in value.items():
                yield from paths_in(inside, f"{path}.{name}")
        case list():
            for inside in value:
                yield from paths_in(inside, path)
    yield path


if __name__ == "__main__":
    print(json.dumps(at_work(Path(sys.argv[1]))))
