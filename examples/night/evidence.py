"""What each source says of the one order of which a person has to decide."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import httpx

if TYPE_CHECKING:
    from story import Night


def seen_by(night: Night) -> Iterator[tuple[str, str]]:
    """Each source by name, with the line that leads on."""
    if alert := night.alarms.wait_for("DoubtsNeedAPerson"):
        yield "alert", alert
    yield "doctor", find(night.call("doctor"), r"! .*decision.*")
    yield "doubts", find(night.call("doubts"), r"IN DOUBT.*")
    yield "log", in_logs(night)
    yield "trace", in_traces(night)
    yield "page", on_page(night)


def find(text: str, pattern: str) -> str:
    found = re.search(pattern, text)
    return found[0] if found else f"nothing like {pattern!r} in: {text}"


def in_logs(night: Night) -> str:
    """What the workers say of runs that wait for somebody."""
    lines = [json.loads(line) for file in night.folder.glob("*.log") for line in file.open()]
    return "; ".join(line["message"] for line in lines if "held for a decision" in line["message"])


def in_traces(night: Night) -> str:
    """The attempts that ended with their run held, and over which effect."""
    spans = [json.loads(line) for line in (night.folder / "spans.jsonl").open()]
    return ", ".join(
        f"{span['name']}: held for {event['attributes']['effectlog.effect.key']}"
        for span in spans
        for event in span["events"]
        if event["name"] == "held"
    )


def on_page(night: Night) -> str:
    """What the page shows first, to whoever opens the printed address."""
    command = [sys.executable, "-m", "effectlog", "ui", "--port", "0", "--store", str(night.store)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ) as page:
        assert page.stdout is not None
        address = page.stdout.readline().removeprefix("open ").strip()
        with httpx.Client(follow_redirects=True) as browser:
            text = re.sub(r"<[^>]+>", " ", browser.get(address).text)
        page.terminate()
    return " ".join(find(text, r"charge:\S+").split())
