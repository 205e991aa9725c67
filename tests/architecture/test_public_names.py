"""Public names explain themselves: docstrings, messages, and errors that pickle with their fields."""

from __future__ import annotations

import copy
import inspect
import pickle
import subprocess
import sys
import typing
from importlib import import_module

import pytest

import effectlog


def public() -> list[type]:
    return [value for name in effectlog.__all__ if inspect.isclass(value := getattr(effectlog, name))]


def errors() -> list[type[BaseException]]:
    return [cls for cls in public() if issubclass(cls, effectlog.EffectLogError | effectlog.EffectLogControl)]


@pytest.mark.parametrize("name", effectlog.__all__)
def test_every_public_name_says_what_it_is(name: str) -> None:
    value = getattr(effectlog, name)
    assert inspect.getdoc(value), name


def test_every_public_method_says_what_it_does() -> None:
    for cls in (effectlog.EffectLog, effectlog.Run, effectlog.Worker, effectlog.Retry, effectlog.Destination):
        for name, member in vars(cls).items():
            if not name.startswith("_") and callable(member):
                assert inspect.getdoc(member), f"{cls.__name__}.{name}"


@pytest.mark.parametrize("cls", errors(), ids=lambda cls: cls.__name__)
def test_an_error_survives_pickle_and_copy_with_its_fields(cls: type[BaseException]) -> None:
    error = cls("what happened", run_id="r1", message="inner", retry_after=1)  # type: ignore[call-arg]
    for twin in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(twin) is cls
        assert str(twin) == "what happened"
        assert twin.run_id == "r1"
        assert twin.message == "inner"


def test_classes_name_the_path_that_users_import() -> None:
    assert {cls.__name__: cls.__module__ for cls in public() if cls.__module__ != "effectlog"} == {
        "Codec": "effectlog.codec.json_codec",
        "EffectLog": "effectlog.log",
        "JsonCodec": "effectlog.codec.json_codec",
    }
    assert pickle.loads(pickle.dumps(effectlog.RunState.HELD)) is effectlog.RunState.HELD


@pytest.mark.parametrize(
    "module",
    ["", ".clients.failures", ".codec", ".destinations", ".store.sqlite", ".sync", ".testing"],
)
def test_the_type_hints_of_public_classes_resolve(module: str) -> None:
    """pydantic and FastAPI read them at run time."""
    home = import_module(f"effectlog{module}")
    classes = [value for name in home.__all__ if inspect.isclass(value := getattr(home, name))]
    assert classes
    for cls in classes:
        if cls is effectlog.Task:  # It has no fields, and Python can't read the annotations of wrapt's proxy.
            continue
        assert typing.get_type_hints(cls).keys() >= inspect.get_annotations(cls).keys()


def test_a_stored_record_is_read_by_a_process_that_has_not_named_its_class() -> None:
    """The package loads the records lazily, and the codec triggers no import."""
    value = [effectlog.RunState.HELD, effectlog.Applied(1)]
    script = f"""
import sys, effectlog
assert "effectlog._base.model" not in sys.modules
print(effectlog.JsonCodec().decode({effectlog.JsonCodec().encode(value)!r}))
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True).strip() == str(value)


def test_except_exception_does_not_catch_a_control_signal() -> None:
    assert not issubclass(effectlog.EffectLogControl, Exception)
    for cls in (effectlog.LeaseLost, effectlog.AttemptOver, effectlog.EffectHeld, effectlog.RunCancelling):
        assert issubclass(cls, effectlog.EffectLogControl)
