"""``check-store``: try every guarantee on a store."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from effectlog.cli.failure import Failure
from effectlog.cli.open_store import check, run
from effectlog.cli.options import checked_store, json_option
from effectlog.cli.output import echo
from effectlog.printable import counted, one_line
from effectlog.runs.json_output import dumps
from effectlog.store.store_from_url import resolve_store

if TYPE_CHECKING:
    from effectlog.store.protocol import Store
    from effectlog.testing.conformance import Report


@click.command(name="check-store")
@click.argument("url", required=False)
@click.option("--store", metavar="URL", help="As URL.")
@json_option
def check_store(url: str | None, store: str | None, as_json: bool) -> None:
    """Try on the store every guarantee that effectlog needs. Takes seconds; leaves nothing behind."""
    address = url or store
    if address is None:
        raise click.UsageError("name the store: effectlog check-store URL")
    check(checked_store(address), create=True)
    # The suite is for tests; no other command may need it.
    from effectlog.testing.conformance import check_store as try_guarantees  # noqa: PLC0415

    async def opened() -> Store:
        found: Store = resolve_store(address)
        await found.open()
        return found

    report = run(try_guarantees(opened))
    if as_json:
        echo(dumps(report))
    else:
        show(report)
    if not report.ok:
        raise Failure(f"{report.store} lacks {', '.join(failure.name for failure in report.failed)}")


def show(report: Report) -> None:
    """One line for each guarantee, and one over all."""
    for name in report.passed:
        echo(f"given    {name}")
    for name, reason in report.skipped.items():
        echo(f"skipped  {name}: {one_line(reason)}")
    for failure in report.failed:
        echo(f"MISSING  {failure.name}: {one_line(failure.reason)}")
    echo(f"{report.store}: {counted(len(report.passed), 'guarantee')} given, {len(report.failed)} missing")
