"""The dashboard in the Django guide's project: on a real server, under a prefix, behind the admin's login."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator

import pytest
from django_project import Project, build, read_until
from support.page_shop import finish, first_id, fulfil, greet, pay_out, ship

from effectlog import EffectLog

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.slow]

URLS = """
from django.contrib import admin
from django.urls import include, path

urlpatterns = [path("admin/", admin.site.urls), path("back/office/", include("effectlog.django.urls"))]


def may(request, action, name):
    return action == "look" or request.user.groups.filter(name="finance").exists()
"""
USERS = """
import django
django.setup()
from django.contrib.auth.models import Group, User
from django.core.management import call_command

call_command("migrate", verbosity=0)
ann, bob = (User.objects.create_user(name, password="secret", is_staff=True) for name in ("ann", "bob"))
ann.groups.add(Group.objects.create(name="finance"))
"""


@pytest.fixture
def project(store: str, tmp_path_factory: pytest.TempPathFactory) -> Project:
    made = Project(build(tmp_path_factory.mktemp("built")), tmp_path_factory.mktemp("django") / "project")
    if store.startswith("postgres"):
        made.use_postgres(store)
    else:
        made.settings["DATABASES"] = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": store}}
    (made.folder / "site_" / "office.py").write_text(URLS)
    made.settings |= {"ROOT_URLCONF": "site_.office", "EFFECTLOG": {"AUTHORIZE": "site_.office.may"}}
    made.run("-c", USERS)
    return made


@pytest.fixture
def office(project: Project) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with project.started("manage.py", "runserver", "--noreload", address) as server:
        read_until(server, address)
        yield f"http://{address}/back/office/"


async def click(page, role: str, *names: str) -> None:
    """Click a link or a button, and then the buttons that follow."""
    for place, name in enumerate(names):
        await page.get_by_role("button" if place else role, name=name).first.click()


async def logged_in(visit, office: str, name: str):
    page = await visit(office)
    await page.get_by_label("Username").fill(name)
    await page.get_by_label("Password").first.fill("secret")
    await click(page, "button", "Log in")
    assert (page.url, await page.inner_text("h1")) == (office, "Needs you")
    return page


@pytest.mark.gate_runs("postgres")
@pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)
async def test_finance_does_the_main_jobs_and_support_only_looks(log: EffectLog, office: str, visit) -> None:
    doubt = await log.enqueue(fulfil.with_options(idempotency_key="order:A-1"), "A-1")
    payouts = [await log.enqueue(pay_out, iban, 987654) for iban in ("DE1", "DE2")]
    dead = [await log.enqueue(ship, str(number), "HTTP 503") for number in range(3)]
    await finish(log, doubt, *payouts, *dead)
    pending = [await log.enqueue(greet, name) for name in ("secret name", "b", "c")]
    runs = doubt, *payouts, *dead, *pending

    async def states() -> list[str]:
        return [str((await run.record()).state) for run in runs]

    ann, bob = [await logged_in(visit, office, name) for name in ("ann", "bob")]
    for page in (ann, bob):
        await page.get_by_role("searchbox").fill("order:A-1")
        await click(page, "button", "Find")
        assert page.url.startswith(f"{office}runs/{doubt.id}")

    for path in (
        "",
        "doubts",
        "runs?state=failed",
        "runs?state=pending",
        *(f"runs/{run.id}" for run in runs),
    ):
        assert (await bob.goto(office + path)).status == 200
        assert await bob.locator("main a.act, main a.quiet, form[method=post]").count() == 0, path
        assert not re.search("987654|secret name", await bob.content()), path
    before, question = await states(), (await payouts[0].record()).questions[0]
    forms = {
        f"runs/{doubt.id}/resolve?effect={await first_id(doubt)}": {"choice": "not_applied", "requests": "1"},
        f"runs/{question.run_id}/questions/{question.id}": {"answer": "approve"},
        f"runs/{dead[0].id}/retry": {"seen": "failed 1"},
        f"runs/{dead[0].id}/cancel?state=failed": {"seen": "failed 1"},
        f"runs/{pending[0].id}/cancel": {"seen": "pending 0"},
        "retry?state=failed": {"runs": f"{dead[0].id}.1"},
        "cancel?state=pending": {"runs": f"{pending[0].id}.0"},
    }
    for path, form in forms.items():
        assert (await bob.goto(office + path)).status == 403
        refused = await bob.request.post(office + path, form=form, headers={"Sec-Fetch-Site": "same-origin"})
        assert (refused.status, "You may not" in await refused.text()) == (403, True), path
    assert await states() == before

    await ann.goto(f"{office}runs/{pending[0].id}")
    assert "secret name" in await ann.inner_text("main")
    await click(ann, "link", "Cancel the run", "Cancel it")
    await ann.goto(f"{office}runs?state=pending")
    await click(ann, "link", "Cancel all of them", "Cancel them")
    assert (ann.url.startswith(office), await ann.inner_text("h1")) == (True, "Cancel: 2 runs done")
    await ann.goto(f"{office}runs/{dead[0].id}")
    await click(ann, "link", "Retry", "Retry it")
    await click(ann, "link", "Needs you")
    await click(ann, "link", "Retry all of", "Retry them")
    assert await ann.inner_text("h1") == "Retry: 2 runs done"
    for iban, button in (("DE1", "Approve"), ("DE2", "Reject")):
        await click(ann, "link", "Needs you")
        await click(ann, "link", f"Answer pay:{iban}", button)
    await click(ann, "link", "Doubts")
    await click(ann, "link", "Decide charge:A-1")
    await ann.get_by_role("radio", name="It happened").check()
    await ann.get_by_label("its result").fill('"ch_1"')
    await click(ann, "button", "Store the decision")
    assert "It happened: decided by ann" in await ann.inner_text("main")
    answers = [(one.answer, one.by) for run in payouts for one in (await run.record()).questions]
    assert answers == [("approved", "ann"), ("rejected", "ann")]
    assert await states() == ["pending"] * 6 + ["cancelled"] * 3
