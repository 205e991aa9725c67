"""A user who reads one place, and does literally what it says until it says nothing more.

The user knows the bank and the shop, but nothing about effectlog. Harmful advice is obeyed too.
"""

from __future__ import annotations

import asyncio
import html
import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import httpx
from advised_shop import SECRET, Bank, Shop, place

from effectlog import EffectLog, EffectLogError
from effectlog.ui import asgi
from support.polling import eventually_sync
from support.terminal import Terminal

COMMAND = re.compile(r"(?<=')effectlog [^\n]*?(?='(?:[.;,]?\s|$))|(?<=^    )effectlog .*", re.MULTILINE)
LINK = re.compile(r'<a [^>]*href="([^"]+)"[^>]*>(.*?)</a>', re.DOTALL)
FIELD = re.compile(r'<input type="hidden" name="(\w+)" value="([^"]*)"')


class BareShell(Terminal):
    """Without ``EFFECTLOG_STORE``, a command finds the store only if it is printed with it."""

    @property
    def env(self) -> dict[str, str]:
        return {name: value for name, value in super().env.items() if name != "EFFECTLOG_STORE"}


def text_of(markup: str) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]+>", "", markup)).split())


@dataclass
class User:
    log: EffectLog
    store: str
    folder: Path
    shop: Shop
    bank: Bank
    card: str = "visa"
    order: str = "A-1"
    cents: int = 1999
    key: str = ""
    """Replaces the task's own key."""
    approves: bool = True
    smaller_cart: int = 0
    """The amount that the customer tries after a decline, if not the same."""
    still_wants: bool = False
    """Whether the customer wants an order that was undone."""
    gives_up: bool = False
    """Whether the failed orders are over."""
    did: list[str] = field(default_factory=list)
    tasks: list = field(default_factory=list)
    error: str = ""
    """What the latest call has raised."""

    # --- The application ------------------------------------------------------------------------------------

    def deploy(self):
        if not self.tasks:
            self.tasks = self.shop.declare()[1]
        return self.tasks[0]

    def redeploy(self) -> None:
        self.tasks = []

    def call(self) -> str:
        """Place the order. Return the error as a traceback ends with it, or "" after a success."""
        self.error, task = "", self.deploy()
        try:
            place(partial(task.once, self.key) if self.key else task, self.order, self.cents, self.card)
        except EffectLogError as error:
            self.error = "\n".join(
                [str(error), *(n for n in getattr(error, "__notes__", ()) if n[0] != "\n")]
            )
        return self.error

    def enqueue(self) -> None:
        self.log.sync.enqueue(self.deploy(), self.order, self.cents, self.card)

    def work(self) -> None:
        """Let a worker execute all that it can."""
        self.deploy()
        names = (self.shop.name, *self.shop.aliases)

        def is_idle() -> bool:
            runs = [
                run for run in self.log.sync.list_runs() if run.task.removeprefix("undo:").startswith(names)
            ]
            return all(run.state in ("succeeded", "failed", "held", "cancelled") for run in runs)

        with self.log.sync.worker(tasks=self.tasks):
            eventually_sync(is_idle)

    # --- The places -----------------------------------------------------------------------------------------

    def enter(self, command: str) -> str:
        done = BareShell(self.folder).inside(*shlex.split(command)[1:])
        assert done.code == 0 or "effectlog doctor" in command, (command, done)
        return done.out + done.err

    def command(self, *arguments: str) -> str:
        return self.enter(shlex.join(["effectlog", *arguments, "--store", self.store]))

    def browse(self, path: str, form: dict[str, str] | None = None) -> str:
        async def request() -> httpx.Response:
            transport = httpx.ASGITransport(asgi(self.log, lambda *_: "ann", extra_actions=["erase"]))
            headers = {"Sec-Fetch-Site": "same-origin"}
            async with httpx.AsyncClient(
                transport=transport, base_url="http://shop", headers=headers
            ) as client:
                method = "GET" if form is None else "POST"
                return await client.request(method, html.unescape(path), data=form, follow_redirects=True)

        response = asyncio.run(request())
        assert response.status_code == 200, text_of(response.text)
        return response.text

    @staticmethod
    def banner(page: str) -> str:
        return "".join(re.findall(r'<div class="banner.*?</div>', page, re.DOTALL))

    # --- Obeying --------------------------------------------------------------------------------------------

    def obey(self, message: str) -> None:
        for _ in range(12):
            if not message:
                return
            message = self._on_page(message) if message.startswith("<") else self._step(message)
        raise AssertionError(f"the advice goes in circles: {self.did}")

    def _step(self, message: str) -> str:
        """Take the step that the text names, and return what the user reads next."""
        words, commands = " ".join(message.split()), COMMAND.findall(message)
        if (then := self._in_the_application(words)) is not None:
            return then
        if closes := [one for one in commands if " cancel RUN " in one]:
            commands.remove(closes[0])
            if self.gives_up:
                return self._close(closes[0])
        # A user who is offered the retry of many runs takes it.
        commands.sort(key=lambda one: " retry --state " not in one)
        answers = [one for one in commands if " resolve " in one]
        commands = [one for one in commands if one not in answers]
        if answers and "You may also check" not in words:
            was_applied = re.search(r"operation id +(\S+)", message)[1] in self.bank.ids
            answer = next(one for one in answers if ("--applied" if was_applied else "--not-applied") in one)
            commands = [re.sub(r"""--applied (JSON|'"..."')""", """--applied '"found-1"'""", answer)]
            self.bank.mend()
        elif answers := [one for one in commands if f" {self._answer_to(message)} " in one]:
            commands = answers
        # A listing that only shows the causes is no step.
        if not (commands := [one for one in commands if one.split()[1] not in ("runs", "doubts")]):
            return ""
        verb = (command := commands[0]).split()[1]
        if verb == "show" and self.did[-1:] == [f"show {command.split()[2]}"]:
            return ""
        self.did.append(f"show {command.split()[2]}" if verb == "show" else verb)
        if verb == "worker":
            assert command == f"effectlog worker MODULE --store {shlex.quote(self.store)}"
            self.work()
            return self.enter(f"effectlog runs --store {shlex.quote(self.store)}")
        shown = self.enter(command.replace("YOU", "ann"))
        return re.sub(r"(?m)^(error|reason) .*", "", shown)

    def _close(self, command: str) -> str:
        for run in self.log.sync.list_runs(state="failed"):
            self.did.append("close")
            self.enter(command.replace(" RUN ", f" {run.id} "))
        return ""

    def _on_page(self, banner: str) -> str:
        words = text_of(banner)
        if (then := self._in_the_application(words)) is not None:
            return then
        if "a worker that imports the task" in words:
            self.did.append("worker")
            self.work()
            return ""
        links = [(path, text_of(label).partition(" ")[0]) for path, label in LINK.findall(banner)]
        if "in this order" in words:
            links[:1] = [(f"{links[0][0]}/retry", "Retry")]
        for path, label in links:
            page = self.browse(path)
            form = dict(FIELD.findall(page))
            if label == "Decide":
                was_applied = re.search(r"Operation id</dt><dd><code>(.*?)<", page)[1] in self.bank.ids
                form |= (
                    {"choice": "applied", "value": '"found-1"'} if was_applied else {"choice": "not_applied"}
                )
                self.bank.mend()
            elif label == "Answer":
                form["answer"] = self._answer_to(page)
            elif label != "Retry":
                return self.banner(page)
            self.did.append({"Decide": "resolve", "Answer": form.get("answer"), "Retry": "retry"}[label])
            page = self.browse(path, form)
        return self.banner(page) if links else ""

    def _answer_to(self, question: str) -> str:
        """The question says to reject a request that a refund has replaced."""
        return "approve" if self.approves and not re.search(r"Applied: .*refund", question) else "reject"

    def _in_the_application(self, words: str) -> str | None:
        """Do what needs no command. Return None if a command or a button has to follow."""
        says = lambda *phrases: any(phrase in words.lower() for phrase in phrases)  # noqa: E731
        if self.gives_up:
            return None
        replaced = any(self.bank.applied[what] for what in ("refund", "transfer", "digest"))
        if says("leave this run as it is") and replaced:
            self.did.append("leave")
            return ""
        if says("if the work is still wanted") and not self.still_wants:
            return None if says("see what stays done") else ""
        self._change_the_code(says)
        if says("fix the cause", "once the cause is gone"):
            self.bank.mend()
            self.shop.has_bug = False
        if says("catch this error") and "for the receipt" in self.latest_error():
            self.shop.skips_receipt = True
        elif says("reverse it by hand", "undo it by hand"):
            self.did += ["reverse"] * ("reverse" not in self.did)
        elif says("by hand"):
            self.did.append("by hand")
            return ""
        if (old := re.search(r"aliases=\['(.*?)'\]", words)) and self.shop.suffix:
            self.shop.aliases = (old[1],)
            self.redeploy()
        if says("other values"):
            self.card, self.cents = "visa", self.smaller_cart or self.cents
        anew = says("new key", "another key", "new run") and not says("if this is another operation")
        if anew or (self.smaller_cart and says("a key of its own", "another key")):  # Not for another card.
            self.key = f"{SECRET}:another"
            self.order += "-again" * says("and for the one that it calls")
            self.did.append("new key")
            return self.call()
        if says("call the task again", "call it again"):
            self.did.append("call")
            return self.call()
        return None

    def _change_the_code(self, says: Callable[..., bool]) -> None:
        if says('give the task retry="patient"'):
            self.shop.retry = "patient"
            self.did.append("patient")
            self.redeploy()
        if says("the cause", "its key") and "add the differing values to its key" in self.latest_error():
            self.shop.key_has_address = True
            self.redeploy()

    def latest_error(self) -> str:
        return " ".join(run.error.message for run in self.log.sync.list_runs() if run.error)
