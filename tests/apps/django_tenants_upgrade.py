"""``make`` leaves runs of the tenant acme. ``made bare`` or ``made recipe`` checks that they go on."""

import sys
import warnings
from contextlib import closing, suppress
from pathlib import Path

import pytest
from django_tenants_shop import connection, create_tables, in_schema, owner, task

from effectlog import IdempotencyConflict, NotApplied, Retry, durable_task, effect, operation_id
from effectlog.django import get_log

IS_OLD, SENT = "make" in sys.argv, Path("sent.txt")


@effect(key="charge", in_doubt="hold")
def charge(order):
    with SENT.open("a") as file:
        file.write(f"{order} {operation_id()}\n")
    if IS_OLD and order == "held":
        raise TimeoutError


@durable_task(name="pay", key="order:{order}")
def pay(order):
    charge(order)
    return owner()


@durable_task(name="bill", key="all", retry=Retry(max_attempts=1))
def bill():
    in_schema("acme", pay, "child")
    if IS_OLD:
        raise LookupError


@task
def count_stock():
    return owner()


def make():
    create_tables()
    for order in "paid", "held", "acme:1":
        with suppress(Exception):
            in_schema("acme", pay, order)
    with suppress(LookupError):
        bill()
    Path("result.txt").write_text(in_schema("acme", count_stock.enqueue).id)


def finish(stored_schema):
    before = SENT.read_text().splitlines()
    assert len(before) == 4
    log.resolve(log.find_run(pay, "order:held").id, "charge", NotApplied(), by="Ada")
    log.find_run(bill, "all").retry()
    with log.worker():
        for run in log.list_runs():
            log.get_run(run.id).result(30)
    result = in_schema("acme", count_stock.get_result, Path("result.txt").read_text())
    assert result.return_value == stored_schema
    assert in_schema("acme", pay, "acme:1") == stored_schema
    for order in "paid", "held":
        for stranger in {"acme", "bolt"} - {stored_schema}:
            with pytest.raises(
                IdempotencyConflict, match=r"the public one if effectlog 0\.7 has stored none"
            ):
                in_schema(stranger, pay, order)
        assert in_schema(stored_schema, pay, order) == stored_schema
    assert SENT.read_text().splitlines() == [*before, before[1]], (
        "only the held request is sent, under its id"
    )
    assert in_schema("bolt", pay, "new") == "bolt"


warnings.simplefilter("ignore" if IS_OLD else "error")
with closing(connection), closing(get_log().sync) as log:
    make() if IS_OLD else finish("acme" if "made recipe" in sys.argv else "public")
