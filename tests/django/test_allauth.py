"""django-allauth's sign-up and password reset go through each row of the outbox's table in the Django guide.

Each test has four visitors: both flows, with and without ``ATOMIC_REQUESTS``. They submit their forms while
no worker runs.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import Path
from secrets import token_hex
from typing import Any

import httpx
import pytest
from django_project import OVERRIDES, PAGE, Project, read_until
from support import APPS
from support.mail_server import HANG_UP, SILENCE, Inboxes, mail_server, reserved_port
from support.manual import read_page
from support.postgres_server import copied_database
from support.queue_shop import until
from support.terminal import Terminal

from effectlog import EffectLog

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("database", ["sqlite", "postgres"])]
PASSWORD = "correct horse battery"
SETTINGS = """
import importlib.metadata, sys
sys.stderr = open(BASE_DIR / "stderr", "a", buffering=1)  # A full pipe would stop the process.
DEBUG, ALLOWED_HOSTS, ROOT_URLCONF = False, ["127.0.0.1"], "members"
INSTALLED_APPS += ["allauth", "allauth.account"]
MIDDLEWARE += ["allauth.account.middleware.AccountMiddleware"]
AUTHENTICATION_BACKENDS = ["allauth.account.auth_backends.AuthenticationBackend"]
ACCOUNT_ADAPTER, ACCOUNT_EMAIL_VERIFICATION = "members.Adapter", "mandatory"
ACCOUNT_RATE_LIMITS = False
if tuple(map(int, importlib.metadata.version("django-allauth").split(".")[:2])) >= (65, 5):
    ACCOUNT_SIGNUP_FIELDS = ["username*", "email*", "password1*", "password2*"]
else:
    ACCOUNT_EMAIL_REQUIRED = True
if policy := os.environ.get("IN_DOUBT"):
    EFFECTLOG["EMAIL_IN_DOUBT"] = policy
"""


class Site:
    """The running web server, and an operator's access to its store."""

    def __init__(self, built: Path, folder: Path, postgres: str | None) -> None:
        self.project = project = Project(built, folder / "site")
        if postgres:
            project.use_postgres(postgres)
        with ExitStack() as stack:
            self.smtp_port = stack.enter_context(reserved_port())
            project.environment["SMTP_PORT"] = str(self.smtp_port)
            server = stack.enter_context(project.started("members.py"))
            try:
                self.url = f"http://127.0.0.1:{read_until(server, 'port').split()[-1]}"
            except AssertionError:
                pytest.fail(self.stderr())
            self.log = stack.enter_context(EffectLog(project.store)).sync
            self.close = stack.pop_all().close

    def stderr(self) -> str:
        return (self.project.folder / "stderr").read_text()

    def worker(self, in_doubt: str = "") -> AbstractContextManager[object]:
        """A worker that gets SIGKILL at the end of the block."""
        return self.project.started("manage.py", "effectlog_worker", IN_DOUBT=in_doubt)

    def command(self, *words: str) -> str:
        done = Terminal(self.project.folder, self.project.store).inside(*words)
        assert done.code == 0, done.err
        return done.out


class Visitor:
    """A person who can log in with PASSWORD only after following the link in a mail."""

    def __init__(self, site: Site, flow: str, atomic: bool) -> None:
        self.site, self.flow, self.atomic = site, flow, atomic
        self.name = f"{flow}-{'atomic' if atomic else 'plain'}-{token_hex(4)}"
        self.address = f"{self.name}@example.com"
        self.browser = httpx.Client(
            base_url=site.url, headers={"Atomic": str(atomic)}, timeout=90, verify=False, trust_env=False
        )
        if flow == "reset":
            self.browser.get(f"/add/{self.name}/").raise_for_status()

    def submit(self, url: str, fault: str = "none") -> httpx.Response:
        page = self.browser.get(url, follow_redirects=True).raise_for_status()
        form = {"username": self.name, "login": self.name, "email": self.address}
        form |= dict.fromkeys(("password", "password1", "password2"), PASSWORD)
        headers = {"Fault": fault, "X-CSRFToken": self.browser.cookies["csrftoken"]}
        return self.browser.post(page.url, data=form, headers=headers)

    def request_mail(self, fault: str = "none") -> int:
        url = "/accounts/signup/" if self.flow == "signup" else "/accounts/password/reset/"
        return self.submit(url, fault).status_code

    def logs_in_after(self, mail: Any) -> bool:
        (link,) = re.findall(rf"{re.escape(self.site.url)}/\S+", mail.get_content())
        assert self.submit(link).status_code == 302
        return self.submit("/accounts/login/").headers.get("Location") == "/accounts/profile/"

    def runs(self) -> list[Any]:
        return self.site.log.list_runs(correlation_id=self.address)


@pytest.fixture(scope="session")
def built_site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Django's template, with the page's first block and allauth's settings."""
    folder = tmp_path_factory.mktemp("allauth")
    start = [sys.executable, "-m", "django", "startproject", "site_", folder]
    subprocess.run(start, check=True, env={"PATH": ""})
    outbox = re.findall(r"^# settings\.py\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)[0]
    with (folder / "site_" / "settings.py").open("a") as file:
        file.write(f"import django\n{outbox}{OVERRIDES}{SETTINGS}")
    shutil.copy(APPS / "django_allauth_site.py", folder / "members.py")
    return folder


@pytest.fixture(scope="module")
def sqlite_site(built_site: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with closing(Site(built_site, tmp_path_factory.mktemp("sqlite"), None)) as site:
        yield site


@pytest.fixture(scope="module")
def postgres_site(
    built_site: Path, tmp_path_factory: pytest.TempPathFactory, postgres_url: str
) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("postgres")
    with copied_database(postgres_url) as url, closing(Site(built_site, folder, url)) as site:
        yield site


@pytest.fixture
def site(database: str, request: pytest.FixtureRequest) -> Iterator[Site]:
    """Tests share the web server, but no visitor, worker or mail server."""
    shared = request.getfixturevalue(f"{database}_site")
    os.truncate(shared.project.folder / "stderr", 0)
    yield shared
    print(shared.stderr())


@contextmanager
def visiting(site: Site) -> Iterator[list[Visitor]]:
    made = [Visitor(site, flow, atomic) for flow in ("signup", "reset") for atomic in (False, True)]
    try:
        yield made
    finally:
        for one in made:
            one.browser.close()


@pytest.fixture
def visitors(site: Site) -> Iterator[list[Visitor]]:
    with visiting(site) as made:
        yield made


def request_mails(visitors: list[Visitor], fault: str = "none") -> None:
    assert {one.request_mail(fault) for one in visitors} == {302}


def wait_for(state: str, visitors: list[Visitor]) -> None:
    until(lambda: all([run.state for run in one.runs()] == [state] for one in visitors))


def assert_delivered(inboxes: Inboxes, visitors: list[Visitor], *, tries: int, copies: int) -> None:
    """Check each visitor's counts, and that the link in the last copy works."""
    for one in visitors:
        assert inboxes.counts(one.address) == (tries, copies), one.name
        mails = inboxes.mails[one.address]
        assert len({(mail["Message-ID"], mail.get_content()) for mail in mails}) <= 1, one.name
        assert not copies or one.logs_in_after(mails[-1]), one.name


@contextmanager
def in_doubt(site: Site, visitors: list[Visitor], cause: str, policy: str = "") -> Iterator[Inboxes]:
    """The server accepts each mail, but no worker learns of that. A worker runs during the block."""
    with mail_server(site.smtp_port, SILENCE if cause == "kill" else HANG_UP) as inboxes:
        request_mails(visitors)
        if cause == "kill":
            with site.worker(policy):
                until(lambda: all(inboxes.mails[one.address] for one in visitors))
        with site.worker(policy):
            yield inboxes


@pytest.mark.gate_runs("postgres")
def test_mail_is_delivered_once_after_an_outage(site: Site, visitors: list[Visitor]) -> None:
    request_mails(visitors)
    with site.worker():
        until(lambda: all("ConnectionRefusedError" in repr(one.runs()[0].attempts) for one in visitors))
        with mail_server(site.smtp_port) as inboxes:
            wait_for("succeeded", visitors)
    assert_delivered(inboxes, visitors, tries=1, copies=1)


@pytest.mark.gate_runs("sqlite")
def test_mail_is_delivered_once_after_a_451(site: Site, visitors: list[Visitor]) -> None:
    with mail_server(site.smtp_port, "451 Try again") as inboxes:
        request_mails(visitors)
        with site.worker():
            wait_for("succeeded", visitors)
    assert_delivered(inboxes, visitors, tries=2, copies=1)


@pytest.mark.gate_runs("sqlite")
def test_a_550_fails_the_run_until_an_operator_retries_it(site: Site, visitors: list[Visitor]) -> None:
    page = read_page("reference/outbox.md")

    def as_on_the_page(command: str, visitor: Visitor) -> str:
        line = re.findall(rf"^effectlog ({command} .*)", page, re.MULTILINE)[0]
        return site.command(*shlex.split(line.replace("ann@example.com", visitor.address), comments=True))

    with mail_server(site.smtp_port, "550 Quota exceeded") as inboxes:
        request_mails(visitors)
        with site.worker():
            wait_for("failed", visitors)
            for one in visitors:
                assert_delivered(inboxes, [one], tries=1, copies=0)
                assert "failed" in as_on_the_page("runs", one)
                as_on_the_page("retry", one)
            wait_for("succeeded", visitors)
    assert_delivered(inboxes, visitors, tries=2, copies=1)
    as_on_the_page("erase", visitors[0])
    assert [len(one.runs()) for one in visitors] == [0, 1, 1, 1]


@pytest.mark.gate_runs("lost answer-sqlite")
@pytest.mark.parametrize("cause", ["lost answer", "kill"])
def test_a_doubt_is_held_and_shows_the_message_id(site: Site, visitors: list[Visitor], cause: str) -> None:
    with in_doubt(site, visitors, cause) as inboxes:
        wait_for("held", visitors)
        shown = site.command("doubts")
        for one in visitors:
            assert inboxes.mails[one.address][0]["Message-ID"].strip() in shown
            (run,) = one.runs()
            site.command("resolve", run.id, run.effects[0].key, "--applied", "1", "--by", "ann")
        wait_for("succeeded", visitors)
    assert_delivered(inboxes, visitors, tries=1, copies=1)


@pytest.mark.gate_runs("kill-postgres")
@pytest.mark.parametrize("cause", ["lost answer", "kill"])
def test_a_doubt_gets_a_second_copy_under_resend(site: Site, visitors: list[Visitor], cause: str) -> None:
    with in_doubt(site, visitors, cause, "resend") as inboxes:
        wait_for("succeeded", visitors)
    assert_delivered(inboxes, visitors, tries=2, copies=2)


def test_a_failed_view_sends_nothing_if_it_rolls_back(site: Site, visitors: list[Visitor]) -> None:
    committed = [one for one in visitors if not one.atomic]
    rolled_back = [one for one in visitors if one.atomic]
    with mail_server(site.smtp_port) as inboxes:
        assert {one.request_mail("error") for one in visitors} == {500}
        with site.worker():
            wait_for("succeeded", committed)
    assert [one.runs() for one in rolled_back] == [[], []]
    assert_delivered(inboxes, rolled_back, tries=0, copies=0)
    assert_delivered(inboxes, committed, tries=1, copies=1)


@pytest.mark.gate_runs("sqlite")
def test_mail_waits_with_a_warning_until_a_worker_starts(
    built_site: Path, tmp_path: Path, database: str, request: pytest.FixtureRequest
) -> None:
    """This needs a new site, because a process searches for a worker only once a minute."""
    url = request.getfixturevalue("postgres_database") if database == "postgres" else None
    with (
        closing(Site(built_site, tmp_path, url)) as site,
        visiting(site) as visitors,
        mail_server(site.smtp_port) as inboxes,
    ):
        request_mails(visitors[::-1])  # The first is in a transaction, which must not block the search.
        assert "waits for a worker; start 'manage.py effectlog_worker'" in site.stderr()
        assert_delivered(inboxes, visitors, tries=0, copies=0)
        with site.worker():
            wait_for("succeeded", visitors)
        assert_delivered(inboxes, visitors, tries=1, copies=1)


def test_an_unstorable_mail_is_sent_at_once_with_a_warning(site: Site, visitors: list[Visitor]) -> None:
    with mail_server(site.smtp_port) as inboxes:
        request_mails(visitors, "unstorable")
    assert re.search(r"EffectLogWarning: .*sent at once.*SignedMessage", site.stderr())
    assert_delivered(inboxes, visitors, tries=1, copies=1)
    for one in visitors:
        assert (one.runs(), inboxes.mails[one.address][0]["X-Signature"]) == ([], "of the site")
