"""Orders with a child each. As a program, this is ``effectlog``, and is killed inside a purge's transaction.

The kill comes in the second batch, after the DELETE of its keys and before their INSERT.
"""

import itertools
import os
import signal
from pathlib import Path

from effectlog import current_log, durable_task, effect


@effect(key="pay")
async def pay(ledger: str, name: str) -> None:
    with Path(ledger).open("a") as file:
        file.write(f"{name}\n")


@durable_task(name="purged_shop.order", key="{name}")
async def order(ledger: str, name: str) -> None:
    await pay(ledger, name)
    if name.isdigit():
        await (await current_log().enqueue(order, ledger, f"child-{name}")).result()


if __name__ == "__main__":
    from effectlog._core.worker import maintenance
    from effectlog.cli.main import command_line
    from effectlog.store.sql import row_mapping

    def columns(*args, real=row_mapping.kept_key_columns, count=itertools.count()):  # noqa: B008
        if next(count) == maintenance.PURGE_BATCH:
            os.kill(os.getpid(), signal.SIGKILL)
        return real(*args)

    maintenance.PURGE_BATCH, row_mapping.kept_key_columns = 10, columns
    command_line()
