"""A test with the two fixtures that the Django guide names. The project has it as ``shop.test_order``."""

from effectlog.django.testing import run_tasks


def test_an_order_is_charged(client, db, django_effect_log):
    client.post("/order/", {"email": "ann@example.com", "cents": 1999})
    run_tasks()
    (run,) = django_effect_log.sync.list_runs()
    assert [effect.requests for effect in run.effects] == [1]
