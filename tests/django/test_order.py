"""Danger: Django's priorities and queues are accepted, and change nothing."""

from __future__ import annotations

import shutil

import pytest
from django_project import HERE, Project, read_until

from effectlog import EffectLog

pytestmark = pytest.mark.slow
BACKEND = {"BACKEND": "effectlog.django.backend.TaskBackend"}
KEYS = dict.fromkeys(("fair_key", "concurrency_key"), "{kwargs[tenant]}")
TENANTS = {**KEYS, "concurrency_per_key": 2, "priority": -5, "queue": "bulk"}


@pytest.fixture
def shop(project: Project) -> Project:
    shutil.copy(HERE / "django_order_checks.py", project.folder / "shop" / "order_checks.py")
    project.settings["TASKS"] = {
        "default": {**BACKEND, "QUEUES": ["default", "mail"]},
        "plain": BACKEND,
        "patient": BACKEND,  # The guide's task names it.
        "urgent": {**BACKEND, "OPTIONS": {"priority": 9}},
        "tenants": {**BACKEND, "QUEUES": [], "OPTIONS": TENANTS},
        "chats": {**BACKEND, "OPTIONS": {"concurrency_key": "{args[0]}", "ordered": True}},
    }
    return project


def test_declarations_options_and_aliases(shop: Project) -> None:
    assert "Ran 6 tests" in shop.run("manage.py", "test", "shop.order_checks", "--shuffle")


def test_the_worker_serves_the_named_queues(shop: Project) -> None:
    calls = "newsletter.enqueue(); reset.enqueue(); digest.enqueue(tenant='a')"
    shop.run("-c", f"import django; django.setup()\nfrom shop.order_checks import *\n{calls}")
    words = ("manage.py", "effectlog_worker", "shop.order_checks", "--queue", "mail", "--queue=bulk", "--c=1")
    with EffectLog(shop.store) as log, shop.started(*words) as worker:
        read_until(worker, "queues left to other workers: default\n")
        *served, left = (log.sync.get_run(run.id) for run in log.sync.list_runs())
        assert [run.result(60)[1] for run in served] == ["bulk", "mail"]
        assert left.record().state == "pending"
