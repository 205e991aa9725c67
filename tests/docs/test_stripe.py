"""The pages on Stripe can be followed in a browser, and the stand-in accepts each request of the manual."""

from __future__ import annotations

import ast
import re
import runpy
import shlex
from contextlib import suppress
from pathlib import Path

import pytest
import stripe
from playwright.sync_api import sync_playwright
from support import ROOT, strict_stripe
from support.manual import DOCS, read_page, saved_files
from support.reader import surprises
from support.snippets import code_blocks, run_snippet
from support.terminal import Terminal
from ui.conftest import CHROMIUM, QUIET

from effectlog import EffectConflict, EffectLog, RunFailed, RunHeld, durable_task, effect
from effectlog.clients.stripe import request_options
from effectlog.destinations import STRIPE

network = strict_stripe.network
SHOP = (ROOT / "examples/stripe_shop.py").read_text(encoding="utf-8")
CHARGE = "POST /v1/payment_intents"


@pytest.fixture
def pay(own_schedules):
    """The task of ``payment_stripe.py``. An import would keep its name from every other test."""
    return runpy.run_path(str(ROOT / "examples/payment_stripe.py"), run_name="payment_stripe")["pay"]


@pytest.mark.slow
@pytest.mark.browser
@pytest.mark.timeout(300)
@pytest.mark.skipif(CHROMIUM is None, reason="no Chromium here")
def test_a_reader_pays_in_a_browser_and_the_order_survives_an_outage_and_a_kill(tmp_path: Path) -> None:
    visited = []
    with sync_playwright() as playwright:
        tab = playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET).new_page()

        def act(prose: str) -> None:
            if not (found := re.search(r"<(http://127\.0\.0\.1.*?)>", prose)):
                return
            tab.goto(address := found[1])
            for button in re.findall(r"(?<!\*)\*(\w[\w\s]*)\*", prose):
                tab.get_by_role("button", name=" ".join(button.split())).click()
            tab.wait_for_url(address.removesuffix("/checkout"))
            visited.append(tab.url.rpartition("/")[2])
            assert '"state"' in tab.content()

        if found := list(surprises(read_page("guides/stripe.md"), tmp_path, act)):
            pytest.fail("\n".join(found), pytrace=False)
    assert visited == ["A-1", "X-1", "A-2"]
    with EffectLog(tmp_path / "shop.db") as log:
        ends = {run.idempotency_key: run.result for run in log.sync.list_runs(task="fulfil")}
    assert ends == {"A-1": "paid", "X-1": "refunded", "A-2": "paid"}


@pytest.mark.parametrize("page", ["guides/stripe.md", "guides/saved_cards.md"])
def test_the_code_that_a_page_explains_is_the_shops(page: str) -> None:
    excerpts = [block for block in code_blocks(read_page(page), "py") if not block.startswith("# test_")]
    functions = [function.strip() for block in excerpts for function in block.split("\n\n")]
    assert len(functions) >= 3
    assert [function for function in functions if f"\n{function}\n\n" not in SHOP] == []


# Every other request to Stripe that a reader can copy.

REQUEST = re.compile(r"\b(?:stripe\.[A-Z]\w+|stripe\.checkout\.\w+|\w+\.v1\.[\w.]+)\.[a-z_]+\(")


def test_each_request_to_stripe_stands_where_a_test_sends_it() -> None:
    papers = [ROOT / "README.md", ROOT / "effectlog/llms.txt", *DOCS.rglob("*.md")]
    texts = {path: path.read_text(encoding="utf-8") for path in [*papers, *(ROOT / "examples").rglob("*.py")]}
    found = {
        path.name: count
        for path, text in texts.items()
        if (count := sum("signature" not in call for call in REQUEST.findall(text)))
    }
    of_the_shop = {"stripe_shop.py": 6, "stripe.md": 1, "saved_cards.md": 4}
    assert found == of_the_shop | {"payment_stripe.py": 2, "providers.md": 1, "clients.md": 2}


def test_the_refund_of_the_providers_page_is_accepted_once(pay, network, effect_log) -> None:
    (code,) = (
        block for block in code_blocks(read_page("reference/providers.md"), "python") if "Refund" in block
    )
    exec(code, names := {"__name__": __name__})
    paid = pay("A-1", 1999, "cus_ann", "pm_ann")
    task = durable_task(name="the page's refund", key="{intent}", retry="caller")(names["refund"])
    network.spoil("POST /v1/refunds", "lost")
    with pytest.raises(stripe.APIConnectionError):
        task(paid)
    assert (task(paid), network.provider.refunded) == ("re_1", [paid])


def test_both_calls_of_request_options_docstring_are_accepted(network, effect_log) -> None:
    (code,) = (
        block for block in code_blocks(read_page("reference/api/clients.md"), "py") if REQUEST.search(block)
    )
    client = stripe.StripeClient(
        "sk_test_local", base_addresses={"api": network.url}, http_client=stripe.default_http_client
    )
    names = {"stripe": stripe, "client": client, "request_options": request_options}

    @durable_task(key="{call}")
    @effect(key="create", destination=STRIPE)
    def create(call: str) -> str:
        return eval(call.replace("…", "1"), names | {"params": {"amount": 1999, "currency": "eur"}}).id

    assert [create(ast.unparse(call)) for call in ast.parse(code).body] == ["pi_1", "pi_2"]


# The one-step charge of payment_stripe.py, and what the reference advises for such a task.


@pytest.fixture
def terminal(tmp_path: Path):
    with (opened := Terminal(tmp_path, str(tmp_path / "shop.db"))).log():
        yield opened


def test_a_card_that_needs_3d_secure_is_declined_and_another_can_follow(pay, network, effect_log) -> None:
    with pytest.raises(stripe.CardError):
        pay("A-1", 1999, "cus_ann", "pm_card_authenticationRequired")
    assert [pay("A-1", 1999, "cus_ann", "pm_ann")] == network.provider.charged


@pytest.mark.parametrize("status", ["processing", "requires_action"])
def test_an_unpaid_intent_is_not_recorded_as_paid_until_it_succeeds(
    pay, network, effect_log, status: str
) -> None:
    network.provider.charge = lambda intent, _: intent.update(status=status) or intent
    for _ in range(2):
        with pytest.raises(RunFailed, match=status) as failed:
            pay("A-1", 1999, "cus_ann", "pm_ann")
        assert failed.value.type_name.endswith("NotPaid")
    network.provider.succeed(network.provider.objects["pi_1"])
    assert (pay("A-1", 1999, "cus_ann", "pm_ann"), network.count(CHARGE)) == ("pi_1", 1)


@pytest.mark.parametrize("first", ["pm_ann", "pm_ann_expired"])
def test_the_click_before_a_conflict_settles_a_lost_answer(pay, network, effect_log, first: str) -> None:
    network.spoil(CHARGE, "lost")
    with pytest.raises(stripe.APIConnectionError):
        pay("A-1", 1999, "cus_ann", first)
    with pytest.raises(EffectConflict):
        pay("A-1", 1999, "cus_ann", "pm_card_visa")
    assert network.count(CHARGE) == 1
    with suppress(stripe.CardError):
        pay("A-1", 1999, "cus_ann", first)
    assert [pay("A-1", 1999, "cus_ann", "pm_card_visa")] == network.provider.charged


def test_a_declined_card_is_tried_again_only_with_another_day(network, effect_log) -> None:
    @durable_task(key="order:{order}", ignore=["day"])
    @effect(key="charge", destination=STRIPE)
    def pay_on(order: str, day: str) -> str:
        saved = {"customer": "cus_bob", "payment_method": "pm_bob", "off_session": True}
        return stripe.PaymentIntent.create(amount=500, currency="eur", confirm=True, **saved).id

    for _ in range(2):
        with pytest.raises(stripe.CardError):
            pay_on("A-1", "monday")
    assert ([pay_on("A-1", "tuesday")], network.count(CHARGE)) == (network.provider.charged, 2)


@pytest.mark.slow
def test_an_order_that_is_blocked_after_a_restore_charges_nothing(pay, network, tmp_path: Path) -> None:
    assert run_snippet(saved_files(read_page("operations/backups.md"))["block.py"], tmp_path).returncode == 0
    with EffectLog(tmp_path / "shop.db"):
        assert (pay("A-1", 1999, "cus_ann", "pm_ann"), network.requests) == ("paid before the restore", [])


def test_a_changed_request_after_a_stored_400_is_held_until_it_gets_a_new_operation(
    pay, network, terminal, monkeypatch
) -> None:
    (advice,) = re.findall(
        r"`effectlog\s+(resolve[^`]*--new-operation[^`]*)`", read_page("reference/providers.md")
    )
    resolve = shlex.split(advice.replace("KEY EFFECT", "order:A-1 charge"))
    create = stripe.PaymentIntent.create
    strict_stripe.store_an_error(network.provider, "charge", 400)
    with pytest.raises(stripe.InvalidRequestError):
        pay("A-1", 1999, "cus_ann", "pm_ann")
    monkeypatch.setattr(stripe.PaymentIntent, "create", lambda **terms: create(**terms | {"currency": "usd"}))
    for words in ([word for word in resolve if word != "--new-operation"], resolve):
        with pytest.raises(RunHeld):
            pay("A-1", 1999, "cus_ann", "pm_ann")
        assert terminal.inside(*words).code == 0
    assert [pay("A-1", 1999, "cus_ann", "pm_ann")] == network.provider.charged
