"""Danger: the shop that users copy charges twice, ships for nothing, or leaves a paid order unfinished."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
import stripe
from support.mail_server import SILENCE
from support.manual import read_page
from support.moved_time import DAY, HOUR, MINUTE
from support.polling import eventually_sync
from support.running_shop import SECRET, Shop
from support.strict_stripe import store_an_error
from support.terminal import Terminal

pytestmark = pytest.mark.slow

INVOICE = "/invoices/I-1"
RECEIPT = "ann@example.com: Receipt for A-1"
NOTICE, PAID = (f"ann@example.com: {kind} for I-1" for kind in ("Notice", "Receipt"))
SHIP, REFUND, CREATE = "POST /shipments", "POST /v1/refunds", "POST /v1/payment_intents"
READ, CONFIRM = r"GET /v1/payment_intents/\w+", r"POST .*/confirm"


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield (running := Shop(tmp_path, stack))
    assert "EffectLogWarning" not in running.output
    assert "Exception in ASGI application" not in running.output


def done(shop: Shop) -> tuple[list[str], ...]:
    """What the providers have done once the shop has no work left."""
    shop.pass_time()
    return shop.stripe.charged, shop.stripe.refunded, shop.warehouse.shipped, shop.mails


def command(shop: Shop, *words: str) -> int:
    return Terminal(shop.folder, shop.clock.store).inside(*words).code


# Checkout.


@pytest.mark.parametrize("news", ["webhook", "return page", "both at once"])
def test_a_paid_order_is_shipped_once_however_the_shop_hears_of_it(shop: Shop, news: str) -> None:
    assert shop.state() == "open"
    back = shop.press(shop.open_tab())
    ways = {"webhook": shop.deliver, "return page": lambda: shop.http.get(back)}
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda way: way(), [ways[news]] if news in ways else [*ways.values()] * 3))
    assert done(shop) == (["pi_1"], [], ["A-1"], [RECEIPT])
    assert shop.http.get(back, follow_redirects=True).json() == {"state": "paid"}
    assert shop.http.post("/orders/A-1/checkout").status_code == 409
    assert shop.stripe.objects["cs_1"]["amount_total"] == 1999
    assert shop.to_warehouse.count(SHIP) == 1


def test_the_second_tabs_payment_is_refunded_once(shop: Shop) -> None:
    tabs = [shop.open_tab(), shop.open_tab()]
    backs = [
        shop.press(tab, email=email)
        for tab, email in zip(tabs, ["ann@example.com", "b@example.com"], strict=True)
    ]
    shop.deliver()
    for back in backs:
        assert shop.http.get(back).status_code == 303
    assert done(shop) == (["pi_1", "pi_2"], ["pi_2"], ["A-1"], [RECEIPT])
    assert (shop.state(), shop.to_stripe.count(REFUND)) == ("paid", 1)


def test_an_order_that_is_out_of_stock_is_refunded_without_a_receipt(shop: Shop) -> None:
    shop.buy("X-1")
    assert done(shop) == (["pi_1"], ["pi_1"], [], [])
    assert (shop.state("/orders/X-1"), command(shop, "doctor")) == ("refunded", 0)


def test_a_payment_that_staff_have_refunded_ends_its_order(shop: Shop) -> None:
    shop.press(shop.open_tab("X-1"))
    shop.stripe.create_refund({"payment_intent": "pi_1"})
    shop.deliver()
    shop.pass_time(MINUTE)
    assert (shop.state("/orders/X-1"), shop.to_stripe.count(REFUND)) == ("refunded", 1)


def test_a_customer_who_returns_while_stripe_is_down_is_told_that_the_order_goes_ahead(shop: Shop) -> None:
    back = shop.press(shop.open_tab())
    shop.to_stripe.down()
    for page in (shop.http.get(back), shop.http.post("/orders/A-2/checkout")):
        assert (page.status_code, "goes ahead" in page.text) == (503, True)
    shop.deliver()
    assert done(shop) == (["pi_1"], [], ["A-1"], [RECEIPT])


def test_a_debit_that_fails_later_ships_nothing_and_a_card_can_follow(shop: Shop) -> None:
    back = shop.press(tab := shop.open_tab(), "Pay by debit")
    assert shop.http.get(back, follow_redirects=True).json() == {"state": "open"}
    shop.deliver()
    shop.press(tab, "Let the debit fail")
    shop.deliver()
    assert (shop.state(), *done(shop)) == ("open", [], [], [], [])
    shop.buy()
    assert done(shop) == (["pi_2"], [], ["A-1"], [RECEIPT])


def test_a_debit_is_shipped_once_although_its_events_come_twice_and_backwards(shop: Shop) -> None:
    shop.press(tab := shop.open_tab(), "Pay by debit")
    shop.press(tab, "Let the debit succeed")
    events = shop.take_events()[::-1]
    assert [event["type"].rpartition(".")[2] for event in events[::2]] == [
        "async_payment_succeeded",
        "succeeded",
        "completed",
    ]
    shop.deliver(events)
    assert done(shop) == (["pi_1"], [], ["A-1"], [RECEIPT])
    shop.deliver(events)
    assert done(shop) == (["pi_1"], [], ["A-1"], [RECEIPT])


def test_a_debit_that_succeeds_after_a_card_has_paid_is_refunded(shop: Shop) -> None:
    shop.press(tab := shop.open_tab(), "Pay by debit")
    shop.buy()
    shop.press(tab, "Let the debit succeed")
    shop.deliver()
    assert done(shop) == (["pi_2", "pi_1"], ["pi_1"], ["A-1"], [RECEIPT])


def test_an_event_with_a_wrong_signature_is_refused_and_ships_nothing(shop: Shop) -> None:
    shop.press(shop.open_tab())
    body, sign = json.dumps(shop.take_events()[-1]), stripe.WebhookSignature.generate_signature_header
    signatures = [
        sign(body, "whsec_other"),
        sign(body + " ", SECRET),
        sign(body, SECRET, 1),
        "nonsense",
        None,
    ]

    def post(content: str | bytes, signature: str | None) -> int:
        headers = {"Stripe-Signature": signature} if signature else {}
        return shop.http.post("/stripe/webhook", content=content, headers=headers).status_code

    assert {post(b"\xff", signatures[0]), *(post(body, one) for one in signatures)} == {400}
    assert (shop.state(), *done(shop)) == ("open", ["pi_1"], [], [], [])
    assert post(body, sign(body, SECRET)) == 200
    assert done(shop) == (["pi_1"], [], ["A-1"], [RECEIPT])


def test_an_unpaid_unknown_or_foreign_checkout_starts_nothing(shop: Shop) -> None:
    shop.open_tab()
    foreign = shop.open_tab()
    shop.stripe.objects["cs_2"]["metadata"] = {}
    shop.press(foreign)
    shop.deliver()
    answers = [shop.http.get("/return", params={"session_id": name}) for name in ("cs_1", "cs_2", "cs_3", "")]
    assert [answer.status_code for answer in answers] == [303, 404, 404, 404]
    assert done(shop) == (["pi_1"], [], [], [])


def test_another_address_for_the_same_payment_refunds_nothing(shop: Shop) -> None:
    """So does any other argument that differs, as after a deploy that adds one."""
    back = shop.press(shop.open_tab())
    shop.deliver()
    shop.stripe.objects["cs_1"]["customer_details"] = {"email": "other@example.com"}
    assert shop.http.get(back).status_code == 303
    assert done(shop) == (["pi_1"], [], ["A-1"], [RECEIPT])


def test_a_refused_address_is_logged_and_stops_no_order(shop: Shop) -> None:
    shop.start_mail_server("550 No such user")
    shop.buy()
    assert done(shop) == (["pi_1"], [], ["A-1"], [])
    assert (shop.state(), shop.inboxes.counts("ann@example.com")) == ("paid", (1, 0))
    assert "Receipt for 'A-1' is given up" in shop.output


def test_an_odd_id_or_address_stays_text_and_stops_no_order(shop: Shop) -> None:
    order = "%C3%BC%3F%0D%0ABcc%3A%20x"
    back = shop.press(shop.open_tab(order))
    shop.buy("A-2", "zoë@example.com")
    assert done(shop)[2:] == (["ü?\r\nBcc: x", "A-2"], [f"ann@example.com: Receipt for {order}"])
    assert shop.http.get(back, follow_redirects=True).json()["state"] == shop.state("/orders/A-2") == "paid"


@pytest.mark.parametrize(("keep", "shipped"), [([], 1), (["--keep-keys", "0s"], 2)], ids=["kept", "deleted"])
def test_a_reloaded_return_page_ships_again_only_if_the_purge_deleted_the_key(
    shop: Shop, keep: list[str], shipped: int
) -> None:
    shop.http.get(back := shop.press(shop.open_tab()))
    shop.pass_time()
    assert command(shop, "purge", "--older-than", "0s", *keep) == 0
    assert shop.state() == ("open" if keep else "archived")
    assert shop.http.get(back).status_code == 303
    assert done(shop) == (["pi_1"], [], ["A-1"] * shipped, [RECEIPT] * shipped)


def test_a_refund_with_a_stored_500_waits_for_the_person_who_resolves_it(shop: Shop) -> None:
    store_an_error(shop.stripe, "create_refund", 500, type="api_error")
    shop.buy("X-1")
    shop.pass_time(HOUR, step=20 * MINUTE)
    assert (shop.stripe.refunded, shop.to_stripe.count(REFUND) > 1) == ([], True)
    assert (
        command(shop, "resolve", "--key", "pi_1", "refund", "--not-applied", "--new-operation", "--by", "ann")
        == 0
    )
    assert done(shop) == (["pi_1"], ["pi_1"], [], [])
    assert shop.state("/orders/X-1") == "refunded"


# Saved cards.


def test_a_repeated_invoice_is_charged_once(shop: Shop) -> None:
    assert [shop.bill("cus_ann"), shop.bill("cus_ann"), shop.bill("cus_ann", cents=500)] == [202, 202, 409]
    assert shop.bill("cus_ann", email="a@example.com\r\nBcc: b@example.com") == 422
    assert done(shop) == (["pi_1"], [], [], [PAID])
    assert (shop.state(INVOICE), shop.bill("cus_ann"), shop.stripe.objects["pi_1"]["amount"]) == (
        "paid",
        202,
        1999,
    )
    assert [shop.to_stripe.count(request) for request in (CREATE, CONFIRM)] == [1, 1]


def test_a_decline_is_tried_again_after_three_days_with_that_days_card(shop: Shop) -> None:
    shop.stripe.default_cards["cus_ann"] = "pm_ann_expired"
    shop.bill("cus_ann")
    shop.pass_time(3 * DAY - HOUR)
    assert (shop.state(INVOICE), shop.mails, shop.to_stripe.count(CONFIRM)) == ("waiting", [NOTICE], 1)
    shop.restart()
    shop.stripe.default_cards["cus_ann"] = "pm_ann"
    assert done(shop) == (["pi_1"], [], [], [NOTICE, PAID])
    assert (shop.state(INVOICE), shop.to_stripe.count(CONFIRM)) == ("paid", 2)


@pytest.mark.gate_runs("cus_joe-*", "deleted-*")
@pytest.mark.parametrize(
    ("customer", "confirmations"), [("cus_eve", 3), ("cus_joe", 0), ("cus_ann", 3), ("deleted", 1)]
)
def test_three_failures_end_an_invoice_as_unpaid(shop: Shop, customer: str, confirmations: int) -> None:
    shop.stripe.default_cards |= {"deleted": "pm_card_chargeDeclined", "cus_ann": "pm_sepa_debit"}
    shop.bill(customer)
    shop.pass_time(HOUR)
    del shop.stripe.default_cards["deleted"]
    assert done(shop) == ([], [], [], [NOTICE] * 3)
    assert (shop.state(INVOICE), shop.to_stripe.count(CONFIRM)) == ("unpaid", confirmations)


def test_a_saved_card_is_charged_only_once_it_is_made_the_default(shop: Shop) -> None:
    shop.bill("cus_kim")
    shop.pass_time(HOUR)
    assert (shop.mails, shop.to_stripe.count(CONFIRM)) == ([NOTICE], 0)
    (step,) = re.findall(r"`(client.v1.customers.*?)`", read_page("guides/saved_cards.md"), re.DOTALL)
    client = stripe.StripeClient("sk_test_local", base_addresses={"api": shop.to_stripe.url})
    with pytest.raises(stripe.InvalidRequestError, match="isn't saved for cus_kim"):
        eval(step, {"client": client, "customer": "cus_kim", "card": "pm_ann"})
    eval(step, {"client": client, "customer": "cus_kim", "card": "pm_kim"})
    assert done(shop) == (["pi_1"], [], [], [NOTICE, PAID])


def test_an_intent_that_is_paid_between_the_read_and_the_confirmation_gets_no_notice(shop: Shop) -> None:
    def confirm_late(form: dict, name: str) -> dict:
        del shop.stripe.confirm_intent
        shop.stripe.succeed(shop.stripe.objects[name])
        return shop.stripe.confirm_intent(form, name)

    shop.stripe.confirm_intent = confirm_late
    shop.bill("cus_ann")
    assert done(shop) == (["pi_1"], [], [], [PAID])


def test_an_invoice_that_stripe_refuses_fails_at_once_and_is_reported(shop: Shop) -> None:
    shop.bill("cus_unknown")
    assert done(shop) == ([], [], [], [])
    assert (shop.state(INVOICE), shop.to_stripe.count(CREATE), command(shop, "doctor")) == ("failed", 1, 1)


@pytest.mark.parametrize(
    ("outcome", "confirmations"), [("charged at once", 1), ("charged later", 1), ("failed", 2)]
)
def test_a_stored_500_ends_in_one_charge_without_a_person(
    shop: Shop, outcome: str, confirmations: int
) -> None:
    def go_on(intent: dict) -> None:
        if outcome == "charged at once":
            shop.stripe.succeed(intent)
        elif outcome == "charged later":
            intent["status"] = "processing"

    store_an_error(shop.stripe, "charge", 500, go_on, type="api_error")
    shop.bill("cus_ann")
    if outcome == "charged later":
        shop.pass_time(10 * MINUTE, step=5 * MINUTE)
        assert (shop.stripe.charged, shop.mails) == ([], [])
        shop.stripe.succeed(shop.stripe.objects["pi_1"])
    assert done(shop) == (["pi_1"], [], [], [PAID])
    assert (shop.state(INVOICE), shop.to_stripe.count(CONFIRM)) == ("paid", confirmations)
    assert 500 in [status for _, status, _ in shop.stripe.answers.values()]


def test_a_stored_500_that_becomes_a_charge_after_a_decline_is_found_by_the_next_try(shop: Shop) -> None:
    store_an_error(shop.stripe, "charge", 500, type="api_error")
    shop.bill("cus_bob")
    shop.pass_time(HOUR)
    shop.stripe.succeed(shop.stripe.objects["pi_1"])
    assert done(shop) == (["pi_1"], [], [], [NOTICE, PAID])
    assert shop.to_stripe.count(CONFIRM) == 2


# Outages, lost answers and kills. Each job starts with no further click, and ends as without the fault.

ENDS = {
    "order": (["pi_1"], [], ["A-1"], [RECEIPT]),
    "sold out": (["pi_1"], ["pi_1"], [], []),
    "two tabs": (["pi_1", "pi_2"], ["pi_2"], ["A-1"], [RECEIPT]),
    "invoice": (["pi_1"], [], [], [PAID]),
    "decline": (["pi_1"], [], [], [NOTICE, PAID]),
}


def prepare(shop: Shop, job: str):
    """Do the customer's part, and return what starts the shop's."""
    if job in ("invoice", "decline"):
        return lambda: shop.bill("cus_ann" if job == "invoice" else "cus_bob")
    for tab in [shop.open_tab("X-1" if job == "sold out" else "A-1") for _ in range(1 + (job == "two tabs"))]:
        shop.press(tab)
    return shop.deliver


def network_of(shop: Shop, request: str):
    return shop.to_warehouse if request == SHIP else shop.to_stripe


@pytest.mark.gate_runs("order-*-503", "two tabs-*-refuses", "invoice-*-429")
@pytest.mark.parametrize("outage", ["refuses", "503", "429"])
@pytest.mark.parametrize(
    ("job", "provider"),
    [("order", "warehouse"), ("sold out", "stripe"), ("two tabs", "stripe"), ("invoice", "stripe")],
)
def test_a_job_finishes_after_its_provider_was_down_for_ten_minutes(
    shop: Shop, job: str, provider: str, outage: str
) -> None:
    start, network = prepare(shop, job), getattr(shop, f"to_{provider}")
    if outage == "refuses":
        network.down()
    else:
        network.answers = int(outage)
    start()
    shop.pass_time(10 * MINUTE, step=MINUTE)
    assert (shop.stripe.refunded, shop.mails) == ([], [RECEIPT] * (job == "two tabs"))
    network.up()
    shop.pass_time(HOUR if (job, outage) == ("invoice", "503") else 6 * MINUTE)
    assert (shop.stripe.charged, shop.stripe.refunded, shop.warehouse.shipped, shop.mails) == ENDS[job]


@pytest.mark.gate_runs("order")
@pytest.mark.parametrize("job", ["order", "decline"])
def test_a_mail_is_sent_once_after_its_server_was_down_for_ten_minutes(shop: Shop, job: str) -> None:
    shop.mail_server.close()
    prepare(shop, job)()
    shop.pass_time(10 * MINUTE, step=MINUTE)
    shop.start_mail_server()
    assert done(shop) == ENDS[job]


def test_two_hours_of_503_hold_a_new_invoice_until_a_person_lets_it_go_on(shop: Shop) -> None:
    shop.to_stripe.answers = 503
    shop.bill("cus_ann")
    shop.pass_time(2 * HOUR, step=20 * MINUTE)
    assert (shop.state(INVOICE), shop.to_stripe.count(CREATE)) == ("held", 4)
    shop.to_stripe.up()
    assert command(shop, "resolve", "--key", "I-1", "intent", "--not-applied", "--by", "ann") == 0
    assert done(shop) == ENDS["invoice"]


REQUESTS = {
    "ship": ("order", SHIP),
    "no stock": ("sold out", SHIP),
    "refund": ("sold out", REFUND),
    "second refund": ("two tabs", REFUND),
    "create": ("invoice", CREATE),
    "read": ("invoice", READ),
    "confirm": ("invoice", CONFIRM),
}


@pytest.mark.gate_runs("confirm-*", "ship-after", "refund-after")
@pytest.mark.parametrize("fault", ["before", "after", "lost"])
@pytest.mark.parametrize("name", REQUESTS)
def test_a_kill_in_a_request_or_its_lost_answer_changes_no_count(shop: Shop, name: str, fault: str) -> None:
    job, request = REQUESTS[name]
    start, network = prepare(shop, job), network_of(shop, request)
    network.spoil(request, fault)
    start()
    if job == "two tabs":  # The order's run goes on beside the refund, and a kill in its mail costs a copy.
        eventually_sync(lambda: shop.state() == "paid")
    if fault != "lost":
        shop.restart_inside(network)
    charged, *rest = ENDS[job]
    has_spare_intent = name == "create" and fault != "before"
    assert done(shop) == (["pi_2"] if has_spare_intent else charged, *rest)
    assert network.count(request) == (1 if name == "confirm" and fault != "before" else 2)


@pytest.mark.gate_runs("order")
@pytest.mark.parametrize("job", ["order", "invoice", "decline"])
def test_a_kill_in_a_mail_costs_one_copy_of_it(shop: Shop, job: str) -> None:
    shop.start_mail_server(SILENCE)
    prepare(shop, job)()
    eventually_sync(lambda: shop.mails)
    shop.restart()
    *counts, mails = ENDS[job]
    assert done(shop) == (*counts, [mails[0], *mails])


@pytest.mark.parametrize("page", ["checkout", "return"])
def test_a_kill_in_a_customers_request_loses_no_payment(shop: Shop, page: str) -> None:
    back = shop.press(shop.open_tab()) if page == "return" else ""
    shop.to_stripe.spoil(r".* /v1/checkout/sessions.*", "after")
    with ThreadPoolExecutor() as pool:
        click = pool.submit(shop.http.get, back) if back else pool.submit(shop.open_tab)
        shop.restart_inside(shop.to_stripe)
        assert isinstance(click.exception(), httpx.TransportError)
    shop.deliver() if back else shop.buy()
    assert done(shop) == ENDS["order"]
