"""Danger: an option for the order of work is accepted, and doesn't do what its writer expects."""

from __future__ import annotations

import enum
from typing import Any

import pytest

from effectlog import ConfigurationError, EffectLog, KeyTemplateError, durable_task, effect

pytestmark = pytest.mark.usefixtures("own_schedules")


def send(tenant: str = "") -> str:
    return tenant


def declared(**options: Any) -> Any:
    return durable_task(**options)(lambda tenant="": tenant)


@pytest.mark.parametrize(
    ("options", "match"),
    [
        *(({"priority": bad}, "from -100 to 100") for bad in (101, -101, 1.5, "high", True, None)),
        *(({"queue": bad}, "a queue (must|has)") for bad in ("", ["mail"], "a\0")),
        *(({"concurrency_key": "k", "concurrency_per_key": bad}, "from 1 onwards") for bad in (0, True, "2")),
        ({"concurrency_per_key": 2}, "which is missing; add concurrency_key='{tenant}'"),
        ({"concurrency_per_key": 1, "fair_key": "t:{tenant}"}, "add concurrency_key='t:{tenant}'"),
        ({"concurrency_per_key": 2, "fair_key": send}, "add concurrency_key=send,"),
        ({"fair_key": "{tenant}", "concurrency_key": "t:{tenant}"}, "differs from concurrency_key"),
        ({"fair_key": "{customer}"}, r"\(fair_key=\).*customer"),
        ({"fair_key": True}, r"\(fair_key=\).*neither a template"),
        ({"fair_key": send, "on": "signed.up"}, "its fair_key= must be a template"),
        ({"queue_name": "mail"}, "it has .*queue="),
    ],
)
def test_a_wrong_declaration_is_refused(options: dict[str, Any], match: str) -> None:
    with pytest.raises((ConfigurationError, KeyTemplateError), match=match):
        declared(**options)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"priority": 0, "queue": None, "fair_key": None, "concurrency_per_key": 1}, (0, None, False, None)),
        ({"priority": -100, "queue": "default", "fair_key": "{tenant}"}, (-100, None, True, None)),
        ({"concurrency_key": "{tenant}"}, (0, None, False, 1)),
        ({"concurrency_key": send, "fair_key": send, "concurrency_per_key": 3}, (0, None, True, 3)),
        ({"priority": enum.IntEnum("Level", {"TOP": 100})["TOP"]}, (100, None, False, None)),
        ({"queue": enum.Enum("Queue", {"MAIL": "mail"}, type=str)["MAIL"]}, (0, "mail", False, None)),
    ],
)
def test_a_declaration_keeps_plain_values(options: dict[str, Any], expected: object) -> None:
    spec = declared(**options).spec
    assert repr((spec.priority, spec.queue, spec.fair, spec.per_key)) == repr(expected)


async def test_the_options_in_other_places_point_to_the_task() -> None:
    task = declared()
    async with EffectLog(":memory:") as log:
        for name in ("priority", "queue", "fair_key"):
            given: Any = {name: 1}
            hint = rf"; declare it with @durable_task\({name}="
            for misplaced in task.with_options, effect:
                with pytest.raises(ConfigurationError, match=hint):
                    misplaced(**given)
            with pytest.raises(TypeError, match=hint):
                await log.enqueue(task, **given)


@pytest.mark.parametrize("queue", ["mail\n", " ", " mail", "mail\xa0"])
def test_a_queue_with_stray_whitespace_is_refused_at_the_declaration(queue: str) -> None:
    with pytest.raises(ConfigurationError, match=r"its queue .*U\+00.* Remove that character"):
        durable_task(name=f"stray queue {queue!r}", queue=queue)(lambda: None)
