"""Danger: the guides' tasks or mail give up in an outage, although nothing will ever call them again."""

from __future__ import annotations

import json

import pytest
from django_project import HERE, Project
from support.mail_server import reserved_port


@pytest.mark.slow
@pytest.mark.gate_runs("503")
@pytest.mark.parametrize("outage", ["503", "refused", "timeouts"])
def test_the_guides_charges_and_mails_arrive_once_after_ten_minutes(project: Project, outage: str) -> None:
    with reserved_port() as port:
        project.run("-m", "shop.ten_minutes", outage, SMTP_PORT=str(port), PYTHONPATH=str(HERE.parent))
    assert json.loads((project.folder / "seen.json").read_text()) == {
        "charges": {"1999": 1, "500": 1},
        "mails": {"ann@example.com": 1, "bob@example.com": 1},
        "states": ["succeeded"] * 3,
        "paid": 1,
    }
