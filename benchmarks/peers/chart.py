"""Draws speeds as bars, in SVG that follows the reader's light or dark screen and needs no script."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape

_NAMES, _COLUMN, _BAR = 140, 370, 250
_ROW, _HEAD, _TOP = 24, 52, 50
"""Widths of the names, of a column and of its longest bar; heights of a row, a group's head and the title."""
_STYLE = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.title { font-size: 16px; font-weight: 600 } .head { font-weight: 600 } .note { fill: #59636e }
.page { fill: #ffffff } .ours { fill: #0969da } .peer { fill: #818b98 }
.queue { fill: none; stroke: #818b98; stroke-dasharray: 3 2 }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 }
  .page { fill: #0d1117 } .ours { fill: #4493f8 } .peer { fill: #7d8590 } .queue { stroke: #7d8590 }
}"""


@dataclass(frozen=True, slots=True)
class Line:
    """One system's speeds, one for each column; ``None`` where it was not measured."""

    name: str
    kind: str
    """``ours``, ``peer``, or ``queue`` for what records no calls."""
    speeds: Sequence[float | None]


def svg(title: str, columns: Sequence[str], groups: Mapping[str, Sequence[Line]], note: str) -> str:
    """Each group has a line for each system, and in each column a scale of its own."""
    width = _NAMES + _COLUMN * max(2, len(columns))  # The note needs the width of two.
    notes = note.splitlines()
    height = _TOP + sum(_HEAD + _ROW * len(lines) for lines in groups.values()) + 16 + _ROW * len(notes)
    body = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" role="img">',
        f"<title>{escape(title)}</title><style>{_STYLE}</style>",
        f'<rect class="page" width="{width}" height="{height}"/>',
        _text(16, 30, title, "title"),
    ]
    top = _TOP
    for name, lines in groups.items():
        body += _group(top, name, columns, lines)
        top += _HEAD + _ROW * len(lines)
    body += [_text(16, top + _ROW * number, line, "note") for number, line in enumerate(notes, 1)]
    return "\n".join([*body, "</svg>", ""])


def _group(top: int, name: str, columns: Sequence[str], lines: Sequence[Line]) -> Iterator[str]:
    yield _text(16, top + 34, name, "head")
    for number, column in enumerate(columns):
        yield _text(_NAMES + number * _COLUMN, top + 34, column, "note")
    longest = [max(line.speeds[number] or 0 for line in lines) for number in range(len(columns))]
    for row, line in enumerate(lines):
        y = top + _HEAD + row * _ROW
        yield _text(16, y + 8, line.name)
        for number, speed in enumerate(line.speeds):
            if speed is None:
                continue
            x, width = _NAMES + number * _COLUMN, max(1, _BAR * speed / longest[number])
            yield f'<rect class="{line.kind}" x="{x}" y="{y - 5}" width="{width:.1f}" height="16" rx="2"/>'
            yield _text(x + width + 8, y + 8, f"{speed:,.0f}")


def _text(x: float, y: float, words: str, kind: str = "name") -> str:
    return f'<text class="{kind}" x="{x:.0f}" y="{y:.0f}">{escape(words)}</text>'
