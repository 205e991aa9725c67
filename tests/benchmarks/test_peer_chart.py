"""The danger: the chart is no XML, leaves somebody out, or is not there where a page shows it."""

from __future__ import annotations

import re
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from benchmarks.peers.chart import Line, svg

ROOT = Path(__file__).parents[2]
NAMESPACE = "{http://www.w3.org/2000/svg}"
GROUPS = {
    "SQLite": [Line("effectlog", "ours", [3000, 400]), Line("<fast> & loose", "queue", [12000, 0.5])],
    "PostgreSQL": [Line("effectlog", "ours", [1500, 200]), Line("other", "peer", [750, 100])],
}


def test_a_chart_shows_every_system_with_its_speeds() -> None:
    drawing = ET.fromstring(svg("Effects per second", ["side by side", "in sequence"], GROUPS, "A note."))
    words = [text.text for text in drawing.iter(f"{NAMESPACE}text")]
    assert {"Effects per second", "SQLite", "PostgreSQL", "<fast> & loose", "12,000", "A note."} <= {*words}
    assert words.count("in sequence") == len(GROUPS)
    assert not list(drawing.iter(f"{NAMESPACE}script"))
    wide = [float(bar.attrib["width"]) for bar in drawing.iter(f"{NAMESPACE}rect") if "x" in bar.attrib]
    # In each group and column the fastest has the longest bar, and nobody's bar is too short to be seen.
    assert wide == [62.5, 250, 250, 1, 250, 250, 125, 125]


@pytest.mark.parametrize("page", ["docs/guides/unknown_outcomes.md", "docs/reference/benchmarks.md"])
def test_the_pictures_of_a_page_are_there(page: str) -> None:
    path = ROOT / page
    shown = re.findall(r"!\[[^\]]*\]\(([^)]+\.svg)\)", path.read_text(encoding="utf-8"))
    assert shown
    for picture in shown:
        assert ET.parse(path.parent / picture).getroot().tag == f"{NAMESPACE}svg"
