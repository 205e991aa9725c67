"""The ``check-store`` command, which tests a store against every required guarantee."""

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
@click.option("--store", metavar="URL", help="Alternative to the URL argument.")
@json_option
def check_store(url: str | None, store: str | None, as_json: bool) -> None:
    """Test that the store provides every guarantee effectlog needs. Takes seconds and leaves no data."""
    address = url or store
    if address is None:
        raise click.UsageError("name the store: effectlog check-store URL")
    check(checked_store(address), create=True)
    # Imported here because no other command may depend on the conformance suite.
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
    """Print one line per guarantee, then a summary line."""
    for name in report.passed:
        echo(f"given    {name}")
    for name, reason in report.skipped.items():
        echo(f"skipped  {name}: {one_line(reason)}")
    for failure in report.failed:
        echo(f"MISSING  {failure.name}: {one_line(failure.reason)}")
    echo(f"{report.store}: {counted(len(report.passed), 'guarantee')} given, {len(report.failed)} missing")
