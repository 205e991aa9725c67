"""Danger: the chat that users copy answers out of order, stalls, or refunds or mails twice."""

from __future__ import annotations

import json
import time
from contextlib import ExitStack, closing

import httpx
import pytest
from local_model import ABOUT_ME
from support.moved_time import HOUR, MINUTE
from support.polling import eventually_sync
from support.running_chat import Chat

pytestmark = pytest.mark.slow

REFUNDED = "The shop says: {} cents of order {} are refunded."
SMALL, LARGE = REFUNDED.format(1999, "a-1"), REFUNDED.format(25_000, "a-2")
ASKING = "waiting for approval"
ENDED = ("succeeded", "cancelled")


@pytest.fixture
def chat(tmp_path):
    with ExitStack() as stack:
        yield Chat(tmp_path, stack)


@pytest.fixture
def server(chat):
    yield (running := chat.serve())
    for complaint in ("EffectLogWarning", "Exception in ASGI application", "in one piece"):
        assert complaint not in running.output


def needs_nobody(chat):
    chat.pass_time()
    report = chat.command("doctor", "--json")
    # The command has the real time, and reports the difference.
    is_moved = chat.clock.wall() > time.time() + 1
    unfinished = [run for run in chat.command("runs", "--json").json if run["state"] not in ENDED]
    return (is_moved or report.code == 0) and not (unfinished or chat.command("doubts", "--json").json)


def test_tokens_and_the_status_arrive_before_the_answer_has_ended(chat, server):
    chat.trap.place = "before", "orders"
    server.say("1", "Where is A-1?")
    assert server.reach("1", "looking up your order") == ""
    chat.trap.open()
    assert "a-1 is on its way" in server.reach("1")

    chat.model.trap = chat.trap = type(chat.trap)()
    chat.trap.place = "model", 3
    server.say("2", "Hello")
    with closing(server.events("2")) as events:
        assert next(event for event in events if event["text"]) == {"status": "writing", "text": "I"}
        chat.trap.open()
        assert [*events][-1] == {"status": "done", "text": ABOUT_ME}
    assert chat.model.prompts() == ["Where is A-1?", "Hello"]


def test_a_repeated_turn_is_answered_once_and_bad_input_records_nothing(chat, server):
    for turn, text in [("z.1", "Refund a-1"), ("z.1", "Refund a-1"), ("a-2", "Mail me about a-1")]:
        server.say(turn, text)
    server.reach("a-2")
    json_body = {"headers": {"Content-Type": "application/json"}}
    refusals = {
        "another text": server.http.put("turns/z.1", json={"text": "Refund a-2"}),
        "text: Field required": server.http.put("turns/3", json={}),
        "text: String should match": server.http.put("turns/3", json={"text": " \n"}),
        "at most 4000": server.http.put("turns/3", json={"text": "x" * 4001}),
        "valid string": server.http.put("turns/3", json={"text": 7}),
        "unicode string": server.http.put("turns/3", content=rb'{"text": "\ud800"}', **json_body),
        "JSON decode error": server.http.put("turns/3", content=b"{", **json_body),
        "turn: String should match": server.http.put("turns/a%0Ab", json={"text": "Hello"}),
        "stop: Input should be": server.http.put("turns/3", json={"text": "Hello", "stop": "no"}),
        "since: Input should": server.http.get("turns?since=yesterday"),
        "no such turn": server.http.get("turns/3/events"),
        "has no such turn": server.http.post("turns/3/stop"),
        "waits for no approval": server.http.post("turns/z.1/approval", json={"ok": True}),
        "valid boolean": server.http.post("turns/z.1/approval", json={"ok": "no"}),
    }
    for cause, response in refusals.items():
        assert (response.is_client_error, cause in response.text) == (True, True), response.text
    server.stop("z.1")
    assert server.reach("z.1") == SMALL
    assert httpx.get(f"{server.url}/chats/ann.b-1").json() == [
        {"id": "z.1", "text": "Refund a-1"},
        {"id": "a-2", "text": "Mail me about a-1"},
    ]
    assert httpx.get(f"{server.url}/chats/bob").json() == []
    assert needs_nobody(chat)
    assert len(chat.command("runs", "--json").json) == 3
    assert chat.shop.requests == {"orders": 1, "refunded": 1, "refunds": 1, "mail": 1}


def test_an_order_is_refunded_once_in_any_turn_and_the_model_hears_of_an_unknown_one(chat, server):
    for turn, order in enumerate(["a-1", "a-1", "b-7"]):
        server.say(str(turn), f"Refund {order}")
    assert (server.reach("0"), "Nothing more was paid" in server.reach("1")) == (SMALL, True)
    assert server.reach("2") == "The shop says: That failed. There is no such order."
    assert (chat.shop.refunded, needs_nobody(chat)) == (["a-1"], True)


# A second message.


@pytest.mark.gate_runs("approved")
@pytest.mark.parametrize("end", ["approved", "rejected", "expired"])
def test_a_second_message_waits_for_the_approval_through_a_kill_and_stops_no_other_chat(chat, server, end):
    server.say("1", "Refund a-2")
    server.reach("1", ASKING)
    server.say("2", "Hello")
    server.restart()
    bob = f"{server.url}/chats/bob/turns/1"
    server.http.put(bob, json={"text": "Hi"})
    assert '"done"' in server.http.get(f"{bob}/events").text
    assert (server.reach("2", "queued"), chat.model.prompts(), chat.shop.refunded) == ("", ["Hi"], [])
    if end == "expired":
        chat.clock.advance(15 * MINUTE)
    else:
        assert server.decide("1", ok=end == "approved") == 200
    assert (server.reach("1") == LARGE, server.reach("2")) == (end == "approved", ABOUT_ME)
    assert (chat.model.prompts(), len(chat.model.requests)) == (["Refund a-2", "Hello"], 5)
    assert chat.shop.requests["refunds"] == (end == "approved")
    assert (server.decide("1", ok=True), needs_nobody(chat)) == (409, True)


@pytest.mark.nightly
def test_an_approval_that_could_mean_either_of_two_refunds_is_refused(chat, server):
    def call(index):
        function = {"name": "refund", "arguments": json.dumps({"order": f"a-{index}", "cents": 20_000})}
        return {"index": index, "id": f"c{index}", "type": "function", "function": function}

    chat.model.slowly = lambda _: iter([{"tool_calls": [call(1), call(2)]}])
    server.say("1", "Refund both")
    eventually_sync(lambda: len(chat.command("questions", "--json").json) == 2)
    assert (server.decide("1", ok=True), len(chat.command("questions", "--json").json)) == (409, 2)


def test_a_second_message_waits_through_two_hours_of_429(chat, server):
    chat.model.status = 429
    server.say("1", "Refund a-1")
    server.say("2", "Hello")
    chat.pass_time(2 * HOUR, step=10 * MINUTE)
    assert (server.reach("1", "trying again"), server.reach("2", "queued")) == ("", "")
    refused, chat.model.status = len(chat.model.requests), 0
    assert refused > 10
    assert {request[-1]["content"] for request in chat.model.requests} == {"Refund a-1"}
    chat.pass_time(2 * MINUTE)
    assert {run["state"] for run in chat.command("runs", "--json").json} == {"succeeded"}
    assert (server.reach("1"), server.reach("2"), len(chat.model.requests) - refused) == (SMALL, ABOUT_ME, 4)
    assert (chat.shop.requests, needs_nobody(chat)) == ({"orders": 1, "refunded": 1, "refunds": 1}, True)


@pytest.mark.gate_runs("after-refunds")
@pytest.mark.parametrize(
    ("where", "which"),
    [*(("model", n) for n in (1, 2, 3)), ("after", "orders"), ("before", "refunds"), ("after", "refunds")],
)
def test_a_kill_repeats_only_the_request_that_it_cuts_off_and_keeps_the_order(chat, server, where, which):
    chat.trap.place = where, which
    server.say("1", "Refund a-1")
    server.say("2", "Hello")
    chat.trap.wait()
    server.restart()
    chat.trap.open()
    assert (server.reach("2"), server.reach("1")) == (ABOUT_ME, SMALL)
    assert (chat.model.prompts(), len(chat.model.requests)) == (
        ["Refund a-1", "Hello"],
        4 + (where == "model"),
    )
    assert chat.shop.requests == {path: 1 + (path == which) for path in ("orders", "refunded", "refunds")}
    assert (chat.shop.refunded, needs_nobody(chat)) == (["a-1"], True)


def test_a_kill_during_the_mail_holds_only_the_mail_until_staff_resolve_it(chat, server):
    chat.trap.place = "after", "mail"
    server.say("1", "Mail me about a-1")
    chat.trap.wait()
    server.restart()
    server.say("2", "Hello")
    queued = "The shop says: A mail about order a-1 is queued."
    assert (server.reach("1"), server.reach("2")) == (queued, ABOUT_ME)
    assert not needs_nobody(chat)
    (doubt,) = chat.command("doubts", "--json").json
    assert chat.command("resolve", doubt["run_id"], "mail", "--applied", "null", "--by", "ann").code == 0
    assert (needs_nobody(chat), chat.shop.requests) == (True, {"mail": 1})


# Stop.


def test_a_stop_ends_an_answer_and_a_queued_turn_and_the_next_turn_works(chat, server):
    chat.trap.place = "model", 1
    for turn in "123":
        server.say(turn, f"Hello {turn}")
    server.reach("1", "writing")
    server.stop("2")
    server.stop("1")
    assert [server.reach("1", "stopped"), server.reach("2", "stopped"), server.reach("3")] == [
        "I",
        "",
        ABOUT_ME,
    ]
    assert (chat.model.prompts(), len(chat.model.requests)) == (["Hello 1", "Hello 3"], 2)
    assert needs_nobody(chat)


def test_a_stop_during_a_slow_or_failing_look_up_leaves_no_doubt(chat, server):
    chat.trap.place = "before", "orders"
    server.say("1", "Where is a-1?")
    chat.trap.wait()
    server.stop("1")
    server.reach("1", "stopped")
    chat.shop.status = 503
    server.say("2", "Where is a-1?")
    server.reach("2", "trying again")
    server.stop("2")
    server.reach("2", "stopped")
    assert needs_nobody(chat)


def test_a_stop_withdraws_the_approval_and_the_refund_can_be_asked_for_again(chat, server):
    server.say("1", "Refund a-2")
    server.reach("1", ASKING)
    server.stop("1")
    server.reach("1", "stopped")
    assert (server.decide("1", ok=True), chat.command("questions", "--json").json) == (409, [])
    assert (needs_nobody(chat), chat.shop.refunded) == (True, [])
    server.say("2", "Refund a-2")
    server.reach("2", ASKING)
    server.decide("2", ok=True)
    assert (server.reach("2"), chat.shop.requests["refunds"]) == (LARGE, 1)


def test_a_stop_lets_the_refund_finish_and_the_model_remembers_it(chat, server):
    chat.trap.place = "before", "refunds"
    server.say("1", "Refund a-1")
    chat.trap.wait()
    server.stop("1")
    server.say("2", "Hello")
    chat.trap.open()
    paid = "1999 cents of order a-1 are refunded."
    assert (server.reach("1", "stopped"), server.reach("2")) == (paid, ABOUT_ME)
    assert chat.model.requests[-1][-2] == {"role": "assistant", "content": paid}
    assert (chat.shop.requests["refunds"], chat.shop.refunded, needs_nobody(chat)) == (1, ["a-1"], True)


def test_the_model_remembers_a_mail_whose_result_it_has_never_accepted(chat, server):
    chat.trap.place = "model", 1
    server.say("1", "Mail me about a-1")
    chat.trap.wait()
    chat.model.status = 400
    chat.trap.open()
    assert server.reach("1", "failed") == (queued := "A mail about order a-1 is queued.")
    chat.model.status = 0
    server.say("2", "Hello")
    server.reach("2")
    assert chat.model.requests[-1][-2] == {"role": "assistant", "content": queued}


# Troubles of the model and of the shop.


def test_a_cut_stream_is_replaced_by_a_whole_answer(chat, server):
    chat.model.cuts = 5
    server.say("1", "Hello")
    assert (needs_nobody(chat), server.reach("1"), len(chat.model.requests)) == (True, ABOUT_ME, 6)


@pytest.mark.nightly
def test_a_turn_whose_requests_keep_timing_out_waits_until_staff_resolve_its_doubt(chat, server):
    chat.model.status = 504
    server.say("1", "Hello")
    chat.pass_time(2 * HOUR, step=10 * MINUTE)
    server.reach("1", "waiting for staff")
    chat.model.status = 0
    (doubt,) = chat.command("doubts", "--json").json
    key = doubt["effect"]["key"]
    assert chat.command("resolve", doubt["run_id"], key, "--not-applied", "--by", "ann").code == 0
    assert (needs_nobody(chat), server.reach("1"), len(chat.model.requests)) == (True, ABOUT_ME, 13)


def test_a_refused_prompt_fails_at_once_and_stays_out_of_the_next_turn(chat, server):
    for turn, text in enumerate(["Hello", "Something forbidden", "Refund a-1"]):
        server.say(str(turn), text)
    assert (server.reach("1", "failed"), server.reach("2")) == ("", SMALL)
    # The refused prompt is sent with its history, and then without.
    assert (chat.model.prompts(), len(chat.model.requests)) == (["Hello", "Refund a-1"], 6)


def test_a_refused_tool_result_stays_out_of_the_next_turn_too(chat, server):
    chat.shop.answer = lambda *_: (200, "The buyer's note is forbidden.")
    server.say("1", "Where is a-1?")
    server.say("2", "Hello")
    assert (server.reach("1", "failed"), server.reach("2")) == ("", ABOUT_ME)


def test_a_model_that_keeps_making_a_mistake_fails_only_its_turn(chat, server):
    call = {"index": 0, "id": "c", "type": "function", "function": {"name": "refund", "arguments": "{}"}}
    slowly = chat.model.slowly
    chat.model.slowly = lambda deltas: slowly(
        deltas if "Hello" in chat.model.prompts() else [{"tool_calls": [call]}]
    )
    server.say("1", "Hm")
    server.say("2", "Hello")
    assert (server.reach("1", "failed"), server.reach("2"), chat.shop.requests) == ("", ABOUT_ME, {})


@pytest.mark.gate_runs("503")
@pytest.mark.parametrize("status", [429, 503])
def test_an_outage_of_the_shop_only_delays_the_refund(chat, server, status):
    server.say("1", "Refund a-2")
    server.reach("1", ASKING)
    chat.shop.status = status
    server.decide("1", ok=True)
    chat.pass_time(HOUR, step=10 * MINUTE)
    server.reach("1", "trying again")
    chat.shop.status = 0
    assert (needs_nobody(chat), server.reach("1"), chat.shop.refunded) == (True, LARGE, ["a-2"])
    assert len(chat.model.requests) == 3


def test_a_declined_refund_is_explained_and_leaves_no_doubt(chat, server):
    chat.shop.refund = lambda *_: (402, "The card is closed.")
    server.say("1", "Refund a-1")
    assert server.reach("1") == "The shop says: That failed. The card is closed."
    assert (chat.shop.requests["refunds"], needs_nobody(chat)) == (1, True)


def test_an_answer_that_keeps_quiet_about_a_refund_is_followed_by_its_receipt(chat, server):
    slowly = chat.model.slowly
    chat.model.slowly = lambda deltas: slowly([{"content": "Bye."}] if chat.shop.refunded else deltas)
    server.say("1", "Refund a-1")
    assert server.reach("1") == "Bye.\n1999 cents of order a-1 are refunded."


# Several servers.


def test_a_second_server_shows_stops_and_takes_over_the_turns_of_the_first(chat, server):
    chat.trap.place = "model", 1
    server.say("1", "Hello")
    chat.trap.wait()
    second = chat.serve()
    assert second.reach("1", "writing") == "I"
    began = time.monotonic()
    second.stop("1")
    second.reach("1", "stopped")
    assert time.monotonic() - began < 8  # The default heartbeat would take up to ten seconds.

    for turn, (one, text) in enumerate([(server, "Refund a-2"), (second, "Refund a-1"), (server, "Hi")], 2):
        one.say(str(turn), text)
    server.reach("2", ASKING)
    second.decide("2", ok=True)
    server.kill()
    assert [second.reach(turn) for turn in "234"] == [LARGE, SMALL, ABOUT_ME]
    assert (chat.shop.refunded, needs_nobody(chat)) == (["a-2", "a-1"], True)


@pytest.mark.nightly
def test_a_server_with_an_open_page_exits_for_a_deploy_and_the_next_one_goes_on(chat, server):
    server.say("1", "Refund a-2")
    with closing(server.events("1")) as events:
        next(event for event in events if event["status"] == ASKING)
        server.process.terminate()
        server.process.wait(60)
    (chat.folder / "output.txt").unlink()  # uvicorn logs the request that it has cut off as an exception.
    server.start()
    server.decide("1", ok=True)
    assert (server.reach("1"), needs_nobody(chat)) == (LARGE, True)
