"""The ``migrate`` command, which creates a store or updates its schema."""

from __future__ import annotations

import click

from effectlog.cli.open_store import open_log, run
from effectlog.cli.options import json_option, store_option
from effectlog.cli.output import echo
from effectlog.runs.json_output import dumps
from effectlog.store.protocol import TellsMigrations


@click.command()
@json_option
@store_option
def migrate(as_json: bool, store: str) -> None:
    """Create the store, or bring its schema up to date, and check that the store is safe to use."""

    async def bring_up_to_date() -> tuple[str, tuple[str, ...]]:
        async with open_log(store, create=True) as log:
            opened = log.run_service.engine.store
            return opened.name, opened.migrated if isinstance(opened, TellsMigrations) else ()

    name, added = run(bring_up_to_date())
    echo(dumps({"store": name, "migrated": added}) if as_json else f"{name}: {_migration_summary(added)}")


def _migration_summary(added: tuple[str, ...]) -> str:
    if not added:
        return "the schema was up to date"
    if added[0].startswith("0001_"):
        return "the store was created"
    return f"the schema is brought up to date by {', '.join(name.removesuffix('.sql') for name in added)}"
