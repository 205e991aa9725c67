"""Danger: the mail guide's code loses a refused recipient's mail, or sends the others a second copy."""

from __future__ import annotations

import smtplib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from runpy import run_path
from typing import Any

import pytest
from support.mail_server import Inboxes, mail_server, reserved_port
from support.manual import read_page
from support.snippets import code_blocks

from effectlog import EffectLog, RunFailed

PAGE = read_page("guides/mail.md")
EVERYBODY = ANN, BOB, CY = [f"{name}@example.com" for name in ("ann", "bob", "cy")]


@pytest.fixture
def guide(tmp_path: Path) -> Iterator[tuple[dict[str, Any], Inboxes]]:
    invoices = code_blocks(PAGE, "py")[0].partition("second =")[0]
    (minutes,) = (code for code in code_blocks(PAGE, "python") if "send_minutes" in code)
    with reserved_port() as port, mail_server(port) as inboxes, EffectLog(":memory:"):
        (file := tmp_path / "guide.py").write_text((invoices + minutes).replace("8025", str(port)))
        yield run_path(str(file), run_name=tmp_path.name), inboxes


def test_each_recipient_gets_one_mail_after_a_451_and_a_550_is_final(guide: Any) -> None:
    page, inboxes = guide
    inboxes.refusals.update({BOB: ["451 Try again later"], CY: ["550 No such user"]})

    def start() -> list[int]:
        for to in EVERYBODY:
            with suppress(RunFailed):
                page["send_minutes"](1, to, EVERYBODY)
        return [len(inboxes.mails[to]) for to in EVERYBODY]

    assert [start(), start(), start()] == [[1, 0, 0], [1, 1, 0], [1, 1, 0]]
    assert inboxes.mails[BOB][0]["To"] == ", ".join(EVERYBODY)
    with pytest.raises(smtplib.SMTPRecipientsRefused, match="550"):
        page["send_minutes"](1, CY, EVERYBODY)


def test_an_invoice_for_two_addresses_fails_instead_of_reaching_only_one(guide: Any) -> None:
    page, inboxes = guide
    inboxes.refusals[BOB] = ["451 Try again later"]
    with pytest.raises(smtplib.SMTPRecipientsRefused):
        page["send_invoice"](1, f"{ANN}, {BOB}")
    assert not inboxes.tries
    page["send_invoice"](1, f"Ann <{ANN}>")
    assert inboxes.tries == {ANN: 1}
