"""The guide to the support chat can be followed in a browser, by its own words."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
from local_model import ABOUT_ME
from playwright.sync_api import Page, expect, sync_playwright
from support import ROOT
from support.manual import read_page
from support.reader import surprises
from support.running_chat import Chat
from support.snippets import code_blocks
from support.terminal import Terminal
from ui.conftest import CHROMIUM, QUIET

PAGE = read_page("guides/chat.md")
STEP = re.compile(r"([Ss]end|press|shows|stays) \*(.*?)\*(?=(,[^.]* while the answer appears)?)")
LONG = {"timeout": 100_000}


def in_browser(test):
    for mark in (pytest.mark.slow, pytest.mark.browser, pytest.mark.timeout(300)):
        test = mark(test)
    return pytest.mark.skipif(CHROMIUM is None, reason="no Chromium here")(test)


@contextmanager
def new_tab() -> Iterator[Page]:
    with sync_playwright() as playwright:
        tab = playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET).new_page()
        errors = []
        tab.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108 - it sets an attribute on it
        yield tab
    assert errors == []


def send(tab: Page, text: str) -> None:
    tab.get_by_label("Your message").fill(text)
    tab.get_by_role("button", name="Send").click()
    expect(tab.locator(".asked").last).to_have_text(text, **LONG)


def shown(tab: Page) -> list[list[str]]:
    """Each turn's message, answer and status, once all have ended."""
    expect(tab.locator(".asked").first).to_be_visible(**LONG)
    expect(tab.get_by_role("button", name="Stop")).to_have_count(0, **LONG)
    return [turn.locator("> *").all_text_contents() for turn in tab.locator("article").all()]


def obey(tab: Page, terminal: Terminal, prose: str) -> None:
    prose, turn = " ".join(prose.split()), tab.locator("article").last
    for address in re.findall(r"<(http://127\.0\.0\.1.*?)>", prose):
        tab.goto(address)
    for verb, words, early in STEP.findall(prose):
        if verb.lower() == "send":
            send(tab, words)
        elif verb == "press":
            turn.get_by_role("button", name=words).click()
        else:
            expect(turn.locator("output")).to_have_text(words, **LONG)
        if early:
            expect(turn.locator(".answer")).not_to_be_empty(**LONG)
    if "Paste the command that approves" in prose:
        (command,) = re.findall(r"effectlog (approve .*)", terminal.inside("questions").out)
        assert terminal.inside(*shlex.split(command.replace("YOU", "Ann"))).code == 0


@in_browser
def test_a_reader_chats_in_a_browser_and_an_answer_survives_both_kills(tmp_path):
    terminal, seen = Terminal(tmp_path, str(tmp_path / "runs.db")), []
    with new_tab() as tab:

        def act(prose: str) -> None:
            obey(tab, terminal, prose)
            if "Reload the page" in prose:
                seen.append(shown(tab))
                tab.reload()
                seen.append(shown(tab))

        if found := list(surprises(PAGE, tmp_path, act)):
            pytest.fail("\n".join(found), pytrace=False)
    (stopped, *answered), reloaded = seen
    assert reloaded == [stopped, *answered]
    assert (stopped[0], ABOUT_ME.startswith(stopped[1]), stopped[2]) == ("Hello", True, "Stopped.")
    assert answered == [
        ["Refund a-1", "The shop says: 1999 cents of order a-1 are refunded.", ""],
        ["Refund a-2", "The shop says: 25000 cents of order a-2 are refunded.", ""],
        ["Mail me about a-2", "The shop says: A mail about order a-2 is queued.", ""],
        ["Hello again", ABOUT_ME, ""],
    ]
    assert terminal.inside("doctor").code == 0


@in_browser
def test_markup_stays_text_and_a_message_whose_response_was_lost_is_answered_once(tmp_path):
    markup = "<img src=x onerror=\"document.title='taken'\"><b>"
    with ExitStack() as stack, new_tab() as tab:
        chat = Chat(tmp_path, stack)
        chat.model.slowly = lambda _: iter([{"content": markup}])
        tab.goto(chat.serve().url, **LONG)
        tab.route("**/turns/*", lambda route: (route.fetch(), route.abort()), times=1)
        send(tab, markup)
        assert (shown(tab), tab.title(), len(chat.model.requests)) == ([[markup, markup, ""]], "Support", 1)


@in_browser
@pytest.mark.nightly
def test_the_page_follows_a_long_answer_and_shows_at_once_that_a_queued_turn_is_stopped(tmp_path):
    with ExitStack() as stack, new_tab() as tab:
        tab.set_viewport_size({"width": 300, "height": 400})
        tab.goto(Chat(tmp_path, stack).serve().url, **LONG)
        send(tab, "Hello")
        shown(tab)
        expect(tab.get_by_label("Your message")).to_be_in_viewport()
        send(tab, "Refund a-2")
        send(tab, "Hello again")
        tab.get_by_role("button", name="Stop").last.click()
        expect(tab.locator("article output")).to_have_text(["", "waiting for approval", "Stopped."], **LONG)


def test_the_code_that_the_page_explains_is_the_chats():
    code = (ROOT / "examples/support_chat.py").read_text(encoding="utf-8")
    (excerpt,) = code_blocks(PAGE, "py")
    assert [part for part in excerpt.strip().split("\n\n") if f"\n{part}\n\n" not in code] == []
