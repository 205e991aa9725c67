"""What the Stripe guide and the page on providers advise beside the commands that ``test_pages`` follows."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support.manual import read_page, saved_files
from support.reader import surprises

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PAGE = read_page("guides/stripe.md")
SAVED = [*saved_files(PAGE).values(), saved_files(read_page("operations/backups.md"))["block.py"]]
FILES = "".join(f"```py\n{code}```\n" for code in SAVED)
START = """
```console
$ export EFFECTLOG_STORE=shop.db
$ python /path/to/effectlog/examples/local_providers.py 8000 8025 &
listening
"""


def follow(steps: str, folder: Path) -> None:
    if found := list(surprises(f"{FILES}{START}{steps.lstrip()}```\n", folder)):
        pytest.fail("\n".join(found), pytrace=False)


def test_after_an_outage_of_the_mail_server_only_the_receipt_is_sent(tmp_path: Path) -> None:
    steps = """
$ sed -i.bak s/8025/8026/ checkout.py; for n in 1 2; do python checkout.py A-$n pm_visa monday; done
stripe: charged pm_visa
unfinished
stripe: charged pm_visa
unfinished
$ mv checkout.py.bak checkout.py; python checkout.py A-1 pm_visa monday
mail: accepted ann@example.com
paid by pi_1
$ python checkout.py A-2 pm_visa tuesday 2> warnings.txt; grep -c other-try warnings.txt
mail: accepted ann@example.com
paid by pi_2
1
"""
    follow(steps, tmp_path)


def test_a_corrected_address_after_a_decline_gets_the_only_receipt(tmp_path: Path) -> None:
    steps = """
$ python checkout.py A-1 pm_empty monday typo@example.com; python checkout.py A-1 pm_visa monday
stripe: declined
declined
stripe: charged pm_visa
mail: accepted ann@example.com
paid by pi_1
"""
    follow(steps, tmp_path)


def test_a_kill_that_is_repeated_with_another_day_charges_nothing_and_can_be_resolved(tmp_path: Path) -> None:
    steps = """
$ CRASH=1 python checkout.py A-1 pm_visa monday
stripe: charged pm_visa
Killed
$ python checkout.py A-1 pm_visa tuesday
an earlier payment is being checked
$ effectlog resolve --key order:A-1 charge --applied-text pi_1 --by ann
…
$ python checkout.py A-1 pm_visa monday
mail: accepted ann@example.com
paid by pi_1
"""
    follow(steps, tmp_path)


def test_the_periodic_job_finishes_a_killed_click_and_charges_no_replaced_card(tmp_path: Path) -> None:
    steps = """
$ CRASH=1 python orders.py A-1 pm_visa monday
stripe: charged pm_visa
Killed
$ python orders.py A-1 pm_visa tuesday
an earlier payment is being checked
$ sed -i.bak s/8000/8001/ checkout.py; python orders.py A-2 pm_old monday; python orders.py A-2 pm_new monday
unfinished
unfinished
$ mv checkout.py.bak checkout.py; python orders.py; python orders.py
stripe: repeats its answer
mail: accepted ann@example.com
paid by pi_1
stripe: charged pm_new
mail: accepted ann@example.com
paid by pi_2
"""
    follow(steps, tmp_path)


def test_a_cancelled_order_stops_no_other_in_the_periodic_job(tmp_path: Path) -> None:
    steps = """
$ python orders.py A-1 pm_flaky monday; python orders.py A-2 pm_flaky monday
…
$ effectlog retry --key order:A-1; effectlog cancel --key order:A-1
…
$ python orders.py
A-1 needs a person: …
stripe: repeats its answer
mail: accepted ann@example.com
paid by pi_2
"""
    follow(steps, tmp_path)


def test_another_card_follows_a_lost_decline_without_a_person(tmp_path: Path) -> None:
    steps = """
$ python orders.py A-6 pm_flaky_empty monday; python orders.py; python orders.py A-6 pm_visa monday
stripe: declined
unfinished
stripe: repeats its answer
declined
stripe: charged pm_visa
mail: accepted ann@example.com
paid by pi_1
"""
    follow(steps, tmp_path)


def test_another_card_follows_a_stored_500_once_a_person_has_resolved_it(tmp_path: Path) -> None:
    (resolve,) = re.findall(r"(?m)^effectlog resolve .*", PAGE)
    steps = f"""
$ python orders.py A-6 pm_broken monday; python orders.py; python orders.py A-6 pm_visa monday
stripe: internal error
unfinished
stripe: repeats its answer
unfinished
an earlier payment is being checked
$ effectlog doctor > /dev/null 2>&1 || echo reported
reported
$ {resolve} > /dev/null 2>&1; python orders.py A-6 pm_visa monday
stripe: charged pm_visa
mail: accepted ann@example.com
paid by pi_1
"""
    follow(steps, tmp_path)


def test_an_order_that_is_blocked_after_a_restore_charges_nothing(tmp_path: Path) -> None:
    follow("$ python block.py; python checkout.py A-1 pm_visa monday\npaid before the restore\n", tmp_path)


def test_a_changed_request_after_a_stored_400_is_held_until_it_gets_a_new_operation(tmp_path: Path) -> None:
    (advice,) = re.findall(
        r"`(effectlog\s+resolve[^`]*--new-operation[^`]*)`", read_page("reference/providers.md")
    )
    resolve = " ".join(advice.split()).replace("KEY EFFECT", "order:A-1 charge")
    steps = f"""
$ python checkout.py A-1 pm_unknown monday
stripe: no such card
declined
$ sed -i.bak 's/payment_method=card/payment_method="pm_visa"/' checkout.py
$ python checkout.py A-1 pm_unknown monday
stripe: this key was used with other parameters
unfinished
$ {resolve.replace(" --new-operation", "")} > /dev/null 2>&1; python checkout.py A-1 pm_unknown monday
stripe: this key was used with other parameters
unfinished
$ {resolve} > /dev/null 2>&1; python checkout.py A-1 pm_unknown monday
stripe: charged pm_visa
mail: accepted ann@example.com
paid by pi_1
"""
    follow(steps, tmp_path)
