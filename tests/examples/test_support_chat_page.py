"""Danger: on a slow network, the chat's page loses, repeats or reorders a message, or hides a payment."""

from __future__ import annotations

import json
import re
import uuid
from contextlib import ExitStack

import pytest
from local_model import ABOUT_ME
from playwright.sync_api import Page, expect, sync_playwright
from support.polling import eventually_sync
from support.running_chat import ENDS, Chat, size
from support.slow_network import slow_network
from ui.conftest import CHROMIUM, QUIET

pytestmark = [
    pytest.mark.slow,
    pytest.mark.browser,
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium here"),
    pytest.mark.parametrize("delay", [0, 0.15, 1], ids=["0ms", "150ms", "1000ms"]),
]

LONG = {"timeout": 100_000}
PUT, GET = "PUT /chats", "GET /chats"
PAID = "1999 cents of order a-1 are refunded."
UNKNOWN = "We don't know yet whether the refund of order a-1 was paid."
STOPPED, SORRY, ASKING = "Stopped.", "Sorry, we can't answer this.", "waiting for approval"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A server and a browser take longer to start than a test takes."""
    with ExitStack() as stack:
        chat = Chat(tmp_path_factory.mktemp("chat"), stack)
        server = chat.serve()
        chromium = stack.enter_context(sync_playwright()).chromium
        yield chat, server, chromium.launch(executable_path=CHROMIUM, args=QUIET)


@pytest.fixture
def chat(shared):
    shared[0].reset()
    return shared[0]


@pytest.fixture
def server(shared, chat):
    """It has a new chat for each test, and reaches it without a delay."""
    server = shared[1]
    server.http.base_url = f"{server.url}/chats/{uuid.uuid4()}/"
    before = len(server.output)
    yield server
    chat.trap.open()
    for turn in stored(server)[::-1][:5]:  # A failed test must leave no work for the next one's stand-ins.
        server.stop(turn["id"])
        assert [*server.events(turn["id"])][-1]["status"] in ENDS
    for complaint in ("EffectLogWarning", "Exception in ASGI application"):
        assert complaint not in server.output[before:]


@pytest.fixture
def network(server, delay):
    with slow_network(server.url, delay) as running:
        yield running


@pytest.fixture
def new_tab(shared, server, network):
    errors, kept = [], {"name": "chat", "value": server.http.base_url.path.split("/")[2]}
    state = {"origins": [{"origin": network.url, "localStorage": [kept]}]}
    with shared[2].new_context(storage_state=state) as context:
        context.set_default_timeout(LONG["timeout"])
        context.on("weberror", lambda error: errors.append(error.error))

        def open_tab() -> Page:
            tab = context.new_page()
            tab.goto(network.url)
            return tab

        yield open_tab
    assert errors == []


@pytest.fixture
def tab(new_tab):
    return new_tab()


def stored(server) -> list[dict[str, str]]:
    return server.http.get(str(server.http.base_url).rstrip("/")).json()


def texts(server) -> list[str]:
    return [turn["text"] for turn in stored(server)]


def send(tab: Page, *messages: str) -> None:
    for text in messages:
        tab.get_by_label("Your message").fill(text)
        tab.get_by_role("button", name="Send").click()


def stop(tab: Page) -> None:
    tab.get_by_role("button", name="Stop").last.click()


def is_stop(request) -> bool:
    return request.url.endswith("/stop") or '"stop":true' in (request.post_data or "")


def rows(tab: Page) -> list[tuple[str, ...]]:
    """Return each turn's message, answer and status, all at one moment."""
    script = "all => all.map(turn => [...turn.children].slice(0, 3).map(part => part.textContent))"
    return [tuple(row) for row in tab.locator("article").evaluate_all(script)]


def shows(tab: Page, *expected: tuple[str, str, str]) -> None:
    eventually_sync(lambda: rows(tab), lambda found: found == list(expected), interval=0.05)


def ends(tab: Page, *statuses: str) -> None:
    expect(tab.locator("article output")).to_have_text(list(statuses), **LONG)


def answered(*messages: str) -> list[tuple[str, str, str]]:
    return [(text, ABOUT_ME, "") for text in messages]


def heard(chat) -> str:
    return json.dumps(chat.model.requests[-1])


# Sending.


@pytest.mark.gate_runs("150ms")
def test_text_that_is_typed_while_a_message_is_under_way_stays_in_the_box(chat, network, tab):
    network.trap.place = "response", PUT
    send(tab, "Hello")
    network.trap.wait()
    tab.get_by_label("Your message").press_sequentially("Re")
    network.trap.open()
    shows(tab, *answered("Hello"))
    tab.keyboard.type("fund a-3\n")
    expect(tab.locator(".asked")).to_have_text(["Hello", "Refund a-3"], **LONG)
    ends(tab, "", "")
    assert (chat.shop.refunded, len(chat.model.requests)) == (["a-3"], 4)


@pytest.mark.gate_runs("request-1000ms", "response-0ms")
@pytest.mark.parametrize("late", ["request", "response"])
def test_messages_show_at_once_and_keep_their_order_if_the_first_is_late(chat, server, network, tab, late):
    network.trap.place = late, PUT
    send(tab, "One", "Two", "Two")
    network.trap.wait()
    at_once = [row[0] for row in rows(tab)]
    network.trap.open()
    shows(tab, *answered("One", "Two", "Two"))
    assert at_once == texts(server) == chat.model.prompts() == ["One", "Two", "Two"]
    assert len(chat.model.requests) == 3


@pytest.mark.gate_runs("150ms")
def test_a_message_that_is_sent_while_the_history_loads_appears_once_and_last(chat, server, network, new_tab):
    server.say("1", "Earlier")
    network.trap.place = "request", GET
    tab = new_tab()
    network.trap.wait()
    send(tab, "Now")
    eventually_sync(lambda: len(stored(server)) == 2)
    network.trap.open()
    shows(tab, *answered("Earlier", "Now"))
    assert len(chat.model.requests) == 2


@pytest.mark.gate_runs("150ms")
def test_unsent_messages_of_two_tabs_survive_a_reload_and_arrive_once(chat, server, network, new_tab):
    network.lost = PUT
    first, second = new_tab(), new_tab()
    send(first, "One")
    shows(second, ("One", "", "sending"))
    send(second, "Two")
    first.reload()
    shows(first, ("One", "", "sending"), ("Two", "", "sending"))
    network.lost = None
    for tab in (first, second):
        shows(tab, *answered("One", "Two"))
    assert (texts(server), len(chat.model.requests)) == (["One", "Two"], 2)
    assert first.evaluate("Object.keys(localStorage)") == ["chat"]


@pytest.mark.gate_runs("0ms")
def test_a_refused_message_stays_until_it_is_dismissed_and_blocks_no_other(chat, server, tab):
    tab.get_by_label("Your message").evaluate("box => box.removeAttribute('maxlength')")
    send(tab, "x" * 4001, "Hello")
    expected = [*answered("Hello"), ("x" * 4001, "", "Sorry, this message was not accepted.")]
    shows(tab, *expected)
    tab.reload()
    shows(tab, *expected)
    tab.get_by_role("button", name="Dismiss").click()
    shows(tab, *answered("Hello"))
    assert (texts(server), tab.evaluate("Object.keys(localStorage)")) == (["Hello"], ["chat"])


@pytest.mark.gate_runs("503-0ms")
@pytest.mark.parametrize("status", [429, 503])
def test_a_message_that_a_gateway_turns_away_is_sent_again_before_the_next(server, tab, status):
    tab.route("**/turns/*", lambda route: route.fulfill(status=status), times=2)
    send(tab, "One", "Two")
    shows(tab, *answered("One", "Two"))
    assert texts(server) == ["One", "Two"]


@pytest.mark.gate_runs("150ms")
def test_a_message_that_is_stopped_before_it_arrives_is_never_carried_out(chat, server, network, tab):
    network.lost = PUT
    send(tab, "One", "Refund a-1")
    stop(tab)
    send(tab, "Three")
    ends(tab, "sending", "stopping", "sending")
    network.lost = None
    shows(tab, *answered("One"), ("Refund a-1", "", STOPPED), *answered("Three"))
    assert (chat.model.prompts(), len(chat.model.requests), chat.shop.requests) == (["One", "Three"], 2, {})


@pytest.mark.gate_runs("0ms")
def test_a_stop_overtakes_its_late_message(chat, server, network, tab):
    network.trap.place = "request", PUT
    send(tab, "Refund a-1")
    network.trap.wait()
    stop(tab)
    shows(tab, ("Refund a-1", "", STOPPED))
    server.say(stored(server)[0]["id"], "Refund a-1")  # The late request arrives after all.
    send(tab, "Hello")
    shows(tab, ("Refund a-1", "", STOPPED), *answered("Hello"))
    assert (len(chat.model.requests), chat.shop.requests) == (1, {})


# The history.


@pytest.mark.gate_runs("150ms")
def test_a_stopped_prompt_that_the_model_would_refuse_stays_out_of_the_history(chat, tab):
    send(tab, "Hello")
    shows(tab, *answered("Hello"))
    chat.model.status = 429
    send(tab, "Something forbidden")
    ends(tab, "", "trying again")
    stop(tab)
    ends(tab, "", STOPPED)
    chat.model.status, before = 0, len(chat.model.requests)
    send(tab, "Hi")
    shows(tab, *answered("Hello"), ("Something forbidden", "", STOPPED), *answered("Hi"))
    assert (chat.model.prompts(), len(chat.model.requests) - before) == (["Hello", "Hi"], 1)


@pytest.mark.gate_runs("many-0ms", "one-0ms", "no room-0ms")
@pytest.mark.parametrize("history", ["many", "one", "no room"])
def test_a_history_that_is_too_long_for_the_model_is_shortened(chat, server, tab, history):
    earlier = [f"{number} " + "x" * 500 for number in range(8)] if history == "many" else ["x" * 4000]
    for turn, text in enumerate(earlier):
        server.say(str(turn), text)
    server.reach(str(turn))
    # With "no room", the request fits, and its answer doesn't.
    chat.model.context = size(chat.model.requests[-1]) + 400 if history == "no room" else 3000
    send(tab, "Hi")
    shows(tab, *answered(*earlier, "Hi"))
    kept, requests = (earlier[-2:], 3) if history == "many" else ([], 2)
    assert (chat.model.prompts(), len(chat.model.requests) - len(earlier)) == ([*kept, "Hi"], requests)


@pytest.mark.gate_runs("0ms")
def test_a_prompt_that_is_past_the_context_fails_only_its_own_turn(chat, tab):
    chat.model.context = 2000
    send(tab, "Hello", "x" * 3000, "Hi")
    shows(tab, *answered("Hello"), ("x" * 3000, "", SORRY), *answered("Hi"))
    assert (chat.model.prompts(), len(chat.model.requests)) == (["Hello", "Hi"], 4)


@pytest.mark.gate_runs("0ms")
def test_an_answer_that_has_no_room_even_without_a_history_is_not_shown_as_whole(chat, tab):
    chat.model.context = 2000
    send(tab, "x" * 1700)
    shows(tab, ("x" * 1700, "I on", SORRY))
    assert len(chat.model.requests) == 1


@pytest.mark.gate_runs("refund-0ms")
@pytest.mark.parametrize("tool", ["refund", "mail"])
def test_a_history_that_is_shortened_after_a_tool_repeats_no_tool_through_a_kill(chat, server, tab, tool):
    server.say("1", "x" * 3000)
    server.reach("1")
    chat.trap.place = "model", (calling := 3 if tool == "refund" else 2)
    send(tab, f"{tool} a-1")
    chat.trap.wait()
    chat.model.context = 2000
    calls, chat.model.trap = chat.trap, type(chat.trap)()
    chat.model.trap.place = "model", calling + 2
    calls.open()
    try:
        chat.model.trap.wait()
        eventually_sync(lambda: chat.shop.mailed or chat.shop.refunded)
        eventually_sync(lambda: len(chat.command("runs", "--state", "running", "--json").json) == 1)
        server.restart()
    finally:
        chat.model.trap.open()
    ends(tab, "", "")
    expected = {"orders": 1, "refunded": 1, "refunds": 1} if tool == "refund" else {"mail": 1}
    assert (chat.shop.requests, len(chat.model.requests)) == (expected, calling + 4)


# Refunds.


@pytest.mark.gate_runs("stop-1000ms", "refusal-0ms", "kill-0ms")
@pytest.mark.parametrize("end", ["stop", "refusal", "outage", "kill"])
def test_the_customer_and_the_model_learn_of_a_refund_whose_turn_gets_no_answer(chat, server, tab, end):
    chat.trap.place = ("model", 3) if end == "kill" else ("after", "refunds")
    send(tab, "Refund a-1")
    chat.trap.wait()
    if end == "kill":
        server.kill()
        (run,) = chat.command("runs", "--state", "running", "--json").json
        assert chat.command("cancel", run["id"], "--force").code == 0
        server.start()
    elif end == "stop":
        with tab.expect_response(lambda response: is_stop(response.request)):
            stop(tab)
        assert server.reach(stored(server)[0]["id"], "stopping") == ""
    chat.model.status = {"refusal": 400, "outage": 503}.get(end, 0)
    chat.trap.open()
    if end == "outage":
        shows(tab, ("Refund a-1", PAID, "trying again"))
        stop(tab)
    ends(tab, status := SORRY if end == "refusal" else STOPPED)
    assert rows(tab)[0][1].endswith(PAID)
    chat.model.status = 0
    send(tab, "Hello")
    ends(tab, status, "")
    assert (PAID in heard(chat), "interrupted" in heard(chat)) == (True, False)
    assert (chat.shop.requests["refunds"], chat.shop.refunded) == (1, ["a-1"])


@pytest.mark.gate_runs("0ms")
def test_the_model_knows_of_a_refund_that_the_shortened_history_has_lost(chat, tab):
    send(tab, "Refund a-1", "x" * 3000)
    ends(tab, "", "")
    chat.model.context = 2000
    send(tab, "Hi")
    ends(tab, "", "", "")
    assert (chat.model.prompts(), PAID in heard(chat)) == (["Hi"], True)
    # Some models' templates refuse a second system message.
    assert [message["role"] for message in chat.model.requests[-1]] == ["system", "user"]


@pytest.mark.gate_runs("0ms")
def test_a_refund_in_doubt_is_shown_as_unknown_until_staff_resolve_it(chat, tab):
    chat.trap.place = "before", "refunds"
    send(tab, "Refund a-1")
    chat.trap.wait()
    chat.shop.status = 503
    chat.trap.open()
    shows(tab, ("Refund a-1", UNKNOWN, "trying again"))
    stop(tab)
    send(tab, "Hello")
    shows(tab, ("Refund a-1", UNKNOWN, STOPPED), *answered("Hello"))
    assert (UNKNOWN in heard(chat), "are refunded" in heard(chat)) == (True, False)
    (doubt,) = [one for one in chat.command("doubts", "--json").json if one["effect"]["key"] == "refund:a-1"]
    resolve = "resolve", doubt["run_id"], "refund:a-1", "--applied", "null", "--by", "ann"
    assert chat.command(*resolve).code == 0
    tab.reload()
    shows(tab, ("Refund a-1", "Order a-1 got its refund.", STOPPED), *answered("Hello"))


@pytest.mark.gate_runs("0ms")
def test_staff_are_not_asked_about_a_refund_that_is_paid_in_this_chat_or_another(chat, server, tab):
    send(tab, "Refund a-2")
    ends(tab, ASKING)
    server.decide(stored(server)[0]["id"], ok=True)
    send(tab, "Refund a-2")
    ends(tab, "", "")
    assert re.search("Nothing more was paid.* 25000 cents of order a-2 are refunded", rows(tab)[1][1])
    server.http.base_url = f"{server.url}/chats/{uuid.uuid4()}/"
    server.say("1", "Refund a-2")
    assert (server.reach("1"), chat.shop.requests["refunds"]) == (rows(tab)[1][1], 1)


@pytest.mark.gate_runs("0ms")
def test_neither_json_nor_the_reason_for_a_rejection_reaches_the_customer_or_the_model(chat, tab):
    send(tab, "Refund a-2", "Where is b-7?")
    ends(tab, ASKING, "queued")
    (question,) = chat.command("questions", "--json").json
    reject = "reject", question["run_id"], "refund:a-2", "--by", "ann", "--reason", "Looks like fraud"
    assert chat.command(*reject).code == 0
    ends(tab, "", "")
    assert [row[1] for row in rows(tab)] == [
        "The shop says: Our staff have not approved this, so it was not done.",
        "The shop says: That failed. There is no such order.",
    ]
    assert ("fraud" in json.dumps(chat.model.requests), chat.shop.requests["refunds"]) == (False, 0)


# The view.


@pytest.mark.gate_runs("1000ms")
def test_a_long_chat_loads_whole_at_once_and_only_its_end_is_polled(chat, server, new_tab):
    server.say("first", "Refund a-2")
    server.reach("first", ASKING)
    for turn in range(120):
        server.say(str(turn), f"Message {turn}")
        server.stop(str(turn))
    server.stop("first")
    server.say("last", "Hello")
    server.reach("last")
    tab = new_tab()
    expect(tab.locator("article").first).to_be_attached(**LONG)
    stopped = [(f"Message {turn}", "", STOPPED) for turn in range(120)]
    assert rows(tab) == [("Refund a-2", "", STOPPED), *stopped, *answered("Hello")]
    expect(tab.get_by_label("Your message")).to_be_in_viewport()
    send(tab, "Hi")
    expect(tab.locator("article").last).to_contain_text(ABOUT_ME, **LONG)
    with tab.expect_response("**/turns?since=*") as poll:
        pass
    assert len(poll.value.json()) < 120


@pytest.mark.gate_runs("150ms")
def test_a_turn_behind_one_that_waits_is_stopped_by_one_request_and_a_reload_shows_that(tab):
    send(tab, "Refund a-2", "Hello")
    ends(tab, ASKING, "queued")
    stops = []
    tab.on("request", lambda request: stops.append(is_stop(request)))
    stop(tab)
    ends(tab, ASKING, STOPPED)
    assert sum(stops) == 1
    tab.reload()
    ends(tab, ASKING, STOPPED)


@pytest.mark.gate_runs("0ms")
def test_seven_tabs_show_the_same_answer_as_it_grows_and_any_can_stop_it(chat, new_tab):
    tabs = [new_tab() for _ in range(7)]
    chat.trap.place = "model", 1
    send(tabs[0], "Hello")
    for tab in tabs:
        shows(tab, ("Hello", "I", "writing"))
    stop(tabs[-1])
    send(tabs[-1], "Hi")
    for tab in tabs:
        shows(tab, ("Hello", "I", STOPPED), *answered("Hi"))
    assert len(chat.model.requests) == 2


@pytest.mark.gate_runs("0ms")
def test_the_page_reports_a_lost_connection_and_then_catches_up(server, network, tab):
    network.lost = GET
    expect(tab.locator("#problem")).to_contain_text("Reconnecting", **LONG)
    server.say("1", "Hello")
    network.lost = None
    shows(tab, *answered("Hello"))
    expect(tab.locator("#problem")).to_be_empty()
