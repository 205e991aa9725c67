"""An operator who follows the steps of a restore pays no order twice."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest
from support.manual import read_page
from support.reader import Shell

PAGE = read_page("operations/backups.md")
SHOP = """
import sys
from effectlog import EffectLogError, durable_task, effect

@durable_task(retry="caller")
@effect(key="charge", in_doubt="hold", not_applied=ConnectionError)
def pay(order: str) -> None:
    if "outage" in sys.argv:
        raise ConnectionError
    print("charged")

if __name__ == "__main__":
    for order in ["failed"] if "outage" in sys.argv else ["pending", "failed", "newer"]:
        try:
            pay.once(order, order)
        except EffectLogError as error:
            print(type(error).__name__)
"""


def command(name: str, order: str) -> str:
    (shown,) = re.findall(rf"`(effectlog {name} [^`]+)`", PAGE)
    return shown.replace("KEY", order).replace("MODULE:TASK ARGS", f"""shop:pay '["{order}"]'""")


@pytest.mark.slow
def test_orders_that_were_paid_after_the_backup_are_not_paid_again(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    with closing(Shell(tmp_path)) as shell:
        shell.enter("export EFFECTLOG_STORE=orders.db; python shop.py outage")
        shell.enter(f"{command('enqueue', 'pending')}; effectlog backup copy.db")
        for _ in range(2):  # Without the page's steps, the restored store pays them all again.
            assert shell.enter("python shop.py") == "charged\n" * 3
            shell.enter("rm -f orders.db-wal orders.db-shm; cp copy.db orders.db")
        shell.enter(f"{command('retry', 'failed')}; {command('enqueue', 'newer')}")
        for order in ("pending", "failed", "newer"):
            shell.enter(command("cancel", order))
        assert shell.enter("python shop.py") == "RunCancelled\n" * 3
