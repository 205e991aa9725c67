"""The web page behind the admin's login, on real WSGI and ASGI servers."""

from __future__ import annotations

import socket
import time
from typing import TYPE_CHECKING

import httpx
import pytest

from effectlog import EffectLog

if TYPE_CHECKING:
    from django_project import Project

SERVERS = {
    "wsgi": "manage.py runserver --noreload 127.0.0.1:{}",
    "asgi": "-m uvicorn site_.asgi:application --port {}",
}


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_a_user_logs_in_and_approves_under_atomic_requests(project: Project, server: str) -> None:
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": project.store, "ATOMIC_REQUESTS": True}
    project.settings["DATABASES"] = {"default": database}
    project.scenario("superuser")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    site = f"http://127.0.0.1:{port}"
    with (
        project.started(*SERVERS[server].format(port).split()) as process,
        httpx.Client(base_url=site, follow_redirects=True, trust_env=False, timeout=30) as browser,
        EffectLog(project.store) as log,
    ):
        while True:
            assert process.poll() is None, process.communicate()
            try:
                login = browser.get("/effectlog")
                break
            except httpx.ConnectError:
                time.sleep(0.05)
        token = {"csrfmiddlewaretoken": browser.cookies["csrftoken"]}
        first = browser.post(login.url, data={"username": "ann", "password": "secret", **token})
        assert (first.url.path, "payout" in first.text) == ("/effectlog/", True)
        assert browser.get("/effectlog/static/page.css").headers["content-type"].startswith("text/css")
        (question,) = log.sync.list_questions()
        form = f"/effectlog/runs/{question.run_id}/questions/{question.id}"
        assert browser.post(form, data={"answer": "approve"}).status_code == 403
        assert browser.post(form, data={"answer": "approve"}, headers={"Origin": site}).status_code == 200
        assert log.sync.get_run(question.run_id).record().questions[0].by == "ann"
        placed = browser.post(
            "/order/",
            data={
                "email": "ann@example.com",
                "cents": "1",
                "csrfmiddlewaretoken": browser.cookies["csrftoken"],
            },
        )
        assert log.sync.list_runs(idempotency_key=placed.json()["result"])
