"""Parses effect results and task arguments that are given as JSON on the command line."""

from __future__ import annotations

import inspect
import sys
import typing
from contextlib import nullcontext
from typing import Any

import click

from effectlog.cli.options import usage_of
from effectlog.codec.digits import convert_written
from effectlog.decorators.callables.functions import plain
from effectlog.decorators.task import spec_of
from effectlog.decorators.task_arguments import bound
from effectlog.errors import ConfigurationError, DecodingError
from effectlog.inputs.json_text import read_json
from effectlog.inputs.paths import open_file
from effectlog.inputs.text import marked_encoding
from effectlog.printable import shown


def json_value(typed: str, name: str, example: str = '"text"', *, finite: bool = True) -> Any:
    """Parse JSON given inline, as ``@FILE``, or as ``-`` (standard input). Bad input raises a usage error.

    Error messages show ``example`` as valid input. ``finite`` refuses NaN and infinity, as results require.
    """
    with usage_of(name):
        if typed != "-" and not typed.startswith("@"):
            advice = f"; quote strings, as in '{example}', or use @FILE if your shell alters quotes"
            return read_json(typed, shown(typed), finite=finite, advice=advice)
        source = "standard input" if typed == "-" else typed[1:]
        if not (sys.stdin if typed == "-" else source):
            raise ConfigurationError("there is nothing to read; name a file, as in @args.json")
        with nullcontext(sys.stdin.buffer) if typed == "-" else open_file(source) as file:
            data = file.read()
        encoding = marked_encoding(data) or "UTF-8"
        try:
            text = data.decode(encoding)
        except UnicodeDecodeError:
            raise ConfigurationError(f"{source} is not valid {encoding}; save it as UTF-8") from None
        return read_json(text, source, finite=finite, advice=f"; quote strings, as in {example}")


def json_arguments(text: str, name: str) -> list[Any] | dict[str, Any]:
    """Parse a task's arguments with ``json_value``, accepting only a JSON array or object."""
    parsed = json_value(text, name, '["text", 5]', finite=False)
    if isinstance(parsed, list | dict):
        return parsed
    raise click.BadParameter(
        f"{text!r} is neither an array (positional) nor an object (keyword arguments); write "
        '\'["text", 5]\' or \'{"order": "text"}\'',
        param_hint=name,
    )


def call_arguments(task: Any, given: list[Any] | dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the task's args and kwargs, with each JSON value converted to its parameter's annotated type.

    Raises TypeError if the arguments don't match the signature. Raises DecodingError, naming the parameter,
    if a value can't be converted.
    """
    spec = spec_of(task)
    values = bound(spec, tuple(given), {}) if isinstance(given, list) else bound(spec, (), given)
    hints = _annotations(task)
    parameters = spec.signature.parameters
    for name, value in values.items():
        values[name] = _converted(spec.name, parameters[name], value, hints.get(name, Any))
    call = inspect.BoundArguments(spec.signature, values)
    return call.args, call.kwargs


def _annotations(task: Any) -> dict[str, Any]:
    try:
        return typing.get_type_hints(inspect.unwrap(plain(task.__wrapped__)), include_extras=True)
    except Exception:  # If an annotation can't be resolved, treat the task as unannotated.
        return {}


def _converted(task: str, parameter: inspect.Parameter, value: Any, declared: Any) -> Any:
    try:
        if parameter.kind is inspect.Parameter.VAR_POSITIONAL:
            return tuple(convert_written(item, declared) for item in value)
        if parameter.kind is inspect.Parameter.VAR_KEYWORD:
            return {name: convert_written(item, declared) for name, item in value.items()}
        return convert_written(value, declared)
    except DecodingError as error:
        raise DecodingError(
            f"argument {parameter.name!r} of task {task}: {error}",
            path=parameter.name,
            type_name=error.type_name,
        ) from error
