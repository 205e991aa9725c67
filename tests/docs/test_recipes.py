"""Danger: a recipe of the concepts page is worse than the bare function on an ordinary bad day."""

from __future__ import annotations

import re

import pytest
import requests
from support import peers
from support.manual import read_page
from support.snippets import run_snippet

from effectlog import RunFailed, RunHeld, durable_task, effect
from effectlog.clients.failures import NOT_SENT

PAGE = read_page("concepts.md")
(TASK,) = re.findall(r"(?m)^\| declare \| `(.*?)` \|", PAGE)  # The shape for a call that is repeated.
RESEND, HOLD = re.findall(r"(?m)^\| has no key[^|]*\| `(.*?)` \|", PAGE)
(NIGHTLY_KEY,) = re.findall(r"pass\s+the\s+day\s+too:\s+`(.*?)`", PAGE)
(OWN_CHECK,) = re.findall(r"declare\s+its\s+error:\s+`(.*?)`", PAGE)


class InvalidAddress(Exception):
    pass


def sender(declaration: str, server: dict[str, int]):
    names = {"NOT_SENT": NOT_SENT, "InvalidAddress": InvalidAddress}

    @durable_task(key="mail:{number}", **eval(f"dict({TASK})"))
    @effect(key="mail", **eval(f"dict({declaration})", names))
    def send(number: int) -> None:
        if "port" not in server:
            raise InvalidAddress
        requests.post(f"http://127.0.0.1:{server['port']}", json={}, timeout=20).raise_for_status()

    return send


@pytest.mark.parametrize("recipe", [RESEND, HOLD])
def test_an_outage_raises_the_clients_error_and_the_next_call_sends_once(
    recipe: str, effect_log, counting_destination
) -> None:
    send = sender(recipe, server := {})
    with peers.refusing() as server["port"]:
        for _ in range(4):  # More than the default attempts.
            with pytest.raises(requests.ConnectionError):
                send(1)
    provider = counting_destination("blind")
    server["port"] = int(provider.url.rpartition(":")[2].partition("/")[0])
    send(1)
    send(1)
    assert len(provider.requests()) == 1


@pytest.mark.parametrize(("recipe", "raised", "sent"), [(RESEND, RunFailed, 2), (HOLD, RunHeld, 1)])
def test_a_lost_answer_costs_a_copy_or_a_person(recipe: str, raised: type, sent: int, effect_log) -> None:
    send = sender(recipe, server := {})
    with peers.hanging_up() as (server["port"], received):
        for _ in range(2):
            with pytest.raises(raised):
                send(1)
    assert len(received) == sent


@pytest.mark.parametrize(
    ("recipe", "raised", "doubts"),
    [(HOLD, RunHeld, 1), (RESEND, InvalidAddress, 1), (f'in_doubt="hold", {OWN_CHECK}', InvalidAddress, 0)],
)
def test_an_effects_own_check_leaves_a_doubt_unless_it_is_declared(
    recipe: str, raised: type, doubts: int, effect_log
) -> None:
    with pytest.raises(raised):
        sender(recipe, {})(1)
    assert len(effect_log.sync.list_doubts()) == doubts


NIGHTLY = """
import os
from effectlog import EffectLog, durable_task, effect
from effectlog.clients.failures import NOT_SENT

@durable_task({key}, {task})
@effect(key="mail", {recipe})
def send_digest(day, user_id):
    print(day, user_id, flush=True)

with EffectLog("mail.db"):
    for day in {days}:
        for user_id in ("ann", "bob"):
            send_digest(day, user_id)
            {after_a_mail}
"""


@pytest.mark.slow
def test_the_whole_loop_of_an_earlier_night_sends_only_what_a_kill_left_out(tmp_path) -> None:
    def night(days: list[str], after_a_mail: str = "") -> list[str]:
        code = NIGHTLY.format(key=NIGHTLY_KEY, task=TASK, recipe=HOLD, days=days, after_a_mail=after_a_mail)
        return run_snippet(code, tmp_path).stdout.splitlines()

    assert night(["monday"], "os.kill(os.getpid(), 9)") == ["monday ann"]
    assert night(["monday", "tuesday"]) == ["monday bob", "tuesday ann", "tuesday bob"]
