"""Selects a worker's EffectLog: a new one for ``--store``, or the application's for ``--log``."""

from __future__ import annotations

from types import FunctionType
from typing import Any

import click
from click.core import ParameterSource

from effectlog.cli.loading import load
from effectlog.cli.open_store import log_on
from effectlog.errors import ConfigurationError
from effectlog.log import EffectLog
from effectlog.store.store_from_url import resolve_store


def served_log(ctx: click.Context) -> EffectLog:
    """Return the EffectLog that the command's options select, without opening it.

    Raises UsageError if the options select no log, or conflict with the settings of the application's log.
    """
    address, store = ctx.params["log"], ctx.params["store"]
    if address is not None:
        log = find_log(address)
        _check_options(ctx, address, log)
        return log
    if not store:
        raise click.UsageError(
            "Missing option '--store' (env var: 'EFFECTLOG_STORE'), or '--log MODULE:LOG'.", ctx
        )
    return log_on(store, create=True, lease=ctx.params["lease"])


def find_log(address: str) -> EffectLog:
    """Return the log named by ``MODULE:LOG``. LOG is an ``EffectLog`` or a function that returns one.

    If there is no such log, raises ConfigurationError listing the module's logs.
    """
    module_name, colon, name = address.partition(":")
    if not (module_name and colon and name):
        raise ConfigurationError(f"log {address!r}: write MODULE:LOG, as in shop.app:log")
    module = load(module_name)
    found: Any = getattr(module, name, None)
    if type(found) is FunctionType:  # isinstance() would also match task and effect wrappers.
        found = found()
    if isinstance(found, EffectLog):
        return found
    logs = sorted(name for name, value in vars(module).items() if isinstance(value, EffectLog))
    raise ConfigurationError(
        f"{address} is not an EffectLog or a function that returns one; module {module_name} has "
        f"{', '.join(logs) or 'none'} at its top level"
    )


def _check_options(ctx: click.Context, address: str, log: EffectLog) -> None:
    """Raise UsageError if ``--store`` or ``--lease`` (or its variable) differs from the log's own setting."""
    store, lease = ctx.params["store"], ctx.params["lease"]
    serves = log.run_service.engine.store.name
    if store and resolve_store(store).name != serves:
        _refuse(ctx, "store", f"{address} is on {serves}", "EffectLog(...)")
    if ctx.get_parameter_source("lease") is not ParameterSource.DEFAULT and lease != log.run_service.lease:
        _refuse(ctx, "lease", f"{address} has lease={log.run_service.lease:g}", "EffectLog(lease=)")


def _refuse(ctx: click.Context, option: str, fact: str, where: str) -> None:
    by_variable = ctx.get_parameter_source(option) is ParameterSource.ENVIRONMENT
    variable = next(parameter.envvar for parameter in ctx.command.params if parameter.name == option)
    given = variable if by_variable else f"--{option}"
    raise click.UsageError(f"{given} contradicts --log: {fact}; leave it out, or change {where} there", ctx)
