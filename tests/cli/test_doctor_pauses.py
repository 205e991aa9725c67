"""Danger: a pause makes no dead letters, so payouts stand still while every report says that all is well."""

from __future__ import annotations

import re
import shlex

import pytest
from support.on_each_store import store  # noqa: F401 - a fixture
from support.paused_bank import BANK, NAME, goes_down, parked
from support.platforms import NO_BASH, not_on_windows
from support.terminal import Terminal

from effectlog.store import commands as c


class Wide(Terminal):
    """Its tables are not cut, and its commands need ``--store``."""

    @property
    def env(self) -> dict[str, str]:
        return super().env | {"COLUMNS": "250", "EFFECTLOG_STORE": ""}

    def inside(self, *arguments: str):
        return super().inside(*arguments, "--store", self.store)


@pytest.mark.parametrize("manual", [True, False])
@not_on_windows(NO_BASH)
async def test_doctor_runs_and_show_name_the_pause(tmp_path, store, manual):  # noqa: F811
    terminal = Wide(tmp_path, store)
    async with terminal.log() as log:
        await log.pause_destination(BANK, by="ann")
        run_id = await parked(log)
        if not manual:
            await goes_down(log)
    why = "paused by ann" if manual else "down since 20"
    for command in (["runs"], ["show", run_id], ["show", run_id, "--tree"]):
        shown = terminal.inside(*command).out
        assert f"the paused destination {NAME}, {why}" in shown
        assert " until " not in shown, "the pause has no known end"
    (limit,) = terminal.inside("doctor", "--json").json["paused_destinations"]
    assert (limit["name"], bool(limit["paused_by"]), bool(limit["down_since"])) == (NAME, manual, not manual)
    found = terminal.inside("doctor")
    (line,) = re.findall(r"^! destination .*", found.out, re.MULTILINE)
    assert (found.code, why in line, "probe" in line) == (1, True, not manual)
    if manual:
        advice = shlex.split(line.partition("until 'effectlog ")[2][:-1])
        assert advice == ["resume", "--destination", NAME, "--store", terminal.store]
        assert terminal.inside(*advice).code == 0
        assert "paused" not in terminal.inside("doctor").out.replace("paused.pays", "")


@not_on_windows(NO_BASH)
async def test_the_advice_keeps_spaces_and_backslashes(tmp_path):
    terminal, name = Wide(tmp_path), r"ann's   bank\1"
    async with terminal.log() as log:
        await log.run_service.engine.commit(c.PauseLimit(name, "ann"))
    (advice,) = re.findall(r"until 'effectlog (.*)'", terminal.inside("doctor").out)
    assert shlex.split(advice) == ["resume", "--destination", name, "--store", terminal.store]


async def test_a_retry_after_needs_no_person(terminal):
    async with terminal.log() as log:
        await log.run_service.engine.commit(c.SlowDownAll(NAME, 600))
    assert terminal.inside("doctor").code == 0
