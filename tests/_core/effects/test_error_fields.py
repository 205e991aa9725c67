"""An existing handler reads the attributes of a ``final=`` error, in the first attempt or in a replay."""

from __future__ import annotations

import dataclasses
import errno
import logging
import pickle
import smtplib
import threading
from pathlib import Path
from typing import Any

import pytest
from support.final_errors import caught_twice

from effectlog import (
    ConfigurationError,
    EffectFailed,
    EffectLog,
    EffectLogWarning,
    Retry,
    RunFailed,
    RunHeld,
    caused_by,
    durable_task,
    effect,
)
from effectlog._core.effects.error_advice import without_advice
from effectlog.codec import JsonCodec


class Declined(Exception):
    def __init__(self, *args: object, **fields: object) -> None:
        super().__init__(*args)
        vars(self).update(fields)

    @property
    def locked(self) -> bool:
        return bool(vars(self) and self._lock.locked())


class Shop:
    class Problem(Exception):
        pass


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen(Exception):
    code: int | None


def wrapped(cause: Exception, outer: type[Exception] = Shop.Problem) -> Exception:
    error = outer("no payment")
    error.__cause__, error.order = cause, "A-42"
    return error


async def test_attributes_are_the_same_in_a_replay_and_lost_ones_say_so(log: EffectLog) -> None:
    error = Declined("no", code="stolen", tries=(1, 2), _lock=threading.Lock())
    for caught in await caught_twice(log, error, Declined):
        assert (caught.code, caught.tries, str(caught), caught.args) == ("stolen", (1, 2), "no", ("no",))
        for name in ("_lock", "locked"):
            with pytest.raises(
                AttributeError, match=rf"'{name}': effectlog has not kept _lock of this error"
            ):
                getattr(caught, name)
        with pytest.raises(AttributeError, match=r"^'Declined' object has no attribute 'typo'$"):
            _ = caught.typo


async def test_effectlogs_own_fields_keep_their_meaning(log: EffectLog) -> None:
    error = Declined("no", message="own", run_id=7, traceback=None)
    for caught in await caught_twice(log, error, Declined):
        assert (caught.message, len(caught.run_id)) == ("no", 36)
        assert "Declined: no" in caught.traceback
        assert type(pickle.loads(pickle.dumps(caught))) is EffectFailed


@pytest.mark.parametrize(
    ("error", "names"),
    [
        (FileNotFoundError(errno.ENOENT, "gone", "a.txt"), "errno strerror filename filename2 args"),
        (smtplib.SMTPRecipientsRefused({"a@example.com": (550, b"no")}), "recipients args"),
        (smtplib.SMTPDataError(554, b"spam"), "smtp_code smtp_error args"),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"), "object start reason"),
        (Frozen(None), "code"),
    ],
)
async def test_slots_and_arguments_are_kept(log: EffectLog, error: Exception, names: str) -> None:
    for caught in await caught_twice(log, error, type(error)):
        assert isinstance(caught, type(error))
        assert str(caught) == str(error)
        assert [getattr(caught, name) for name in names.split()] == [getattr(error, n) for n in names.split()]


async def test_errors_inside_an_error_are_kept(log: EffectLog) -> None:
    group = ExceptionGroup("two", [Declined("no", code=1), KeyError("k")])
    for caught in await caught_twice(log, group, ExceptionGroup):
        first, second = caught.exceptions
        assert (type(first), first.code, type(second), second.args) == (Declined, 1, KeyError, ("k",))


async def test_oversized_error_attributes_are_dropped_and_the_rest_are_kept(tmp_path: Path) -> None:
    error = Declined("no", body="x" * 3000, half="y" * 1200, other="z" * 1201, code="stolen")
    async with EffectLog(tmp_path / "runs.db", max_value_bytes=2000) as log:
        for caught in await caught_twice(log, error, Declined):
            assert [name for name in vars(error) if hasattr(caught, name)] == ["half", "code"]
        (row,) = (await log.run_service.stored(caught.run_id)).effects
        assert len(row.error_fields) <= 2000


class Reversed(JsonCodec):
    """Stands for a codec that encrypts."""

    def encode(self, value: object) -> bytes:
        return super().encode(value)[::-1]

    def decode(self, data: bytes, annotation: Any = None) -> Any:
        if b"elbadaernu" in data:
            raise RuntimeError("another process wrote this")
        return super().decode(data[::-1], annotation)


async def test_attributes_pass_through_the_codec_and_credentials_stay_out(tmp_path: Path) -> None:
    error = Declined(
        "no",
        card="4242-last",
        odd="unreadable",
        api_key="sk_live",
        request={"headers": {"X-Key": "sk_live"}},
        headers={"Set-Cookie": "sk_live", "Request-Id": "req_1"},
    )
    async with EffectLog(tmp_path / "runs.db", codec=Reversed()) as log:
        for caught in await caught_twice(log, error, Declined):
            assert (caught.card, caught.headers) == ("4242-last", {"Request-Id": "req_1"})
            assert not any(hasattr(caught, name) for name in ("odd", "api_key", "request"))
    stored = b"".join(path.read_bytes() for path in tmp_path.glob("runs.db*") if path.is_file())
    assert b"tsal-2424" in stored
    assert not any(secret in stored for secret in (b"4242-last", b"sk_live", b"evil_ks"))


# --- caused_by ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("final", [caused_by(Declined), (KeyError, caused_by(OSError, Declined))])
async def test_a_wrapped_refusal_is_final_and_keeps_the_outer_class(log: EffectLog, final: Any) -> None:
    for caught in await caught_twice(log, wrapped(Declined("no")), final):
        assert isinstance(caught, Shop.Problem)
        assert not isinstance(caught, Declined | KeyError)
        assert caught.order == "A-42"


async def test_the_cause_that_made_an_error_final_is_kept(log: EffectLog) -> None:
    for caught in await caught_twice(log, wrapped(Declined(code="stolen")), caused_by(Declined)):
        assert (type(caught.__cause__), caught.__cause__.code) == (Declined, "stolen")


async def test_args_dont_repeat_a_credential(log: EffectLog) -> None:
    class Refused(Exception):
        def __init__(self, text: str, api_key: str) -> None:
            self.text, self.api_key = text, api_key

        def __str__(self) -> str:
            return self.text

    for caught in await caught_twice(log, Refused("no", "hush"), Refused):
        (row,) = (await log.run_service.stored(caught.run_id)).effects
        assert (caught.args, b"hush" in row.error_fields) == (("no",), False)


async def test_a_local_outer_class_is_found_again(log: EffectLog) -> None:
    def make() -> type[Exception]:
        class Local(Exception):
            pass

        return Local

    kinds = [make(), make(), make()]
    for caught in await caught_twice(log, wrapped(Declined(), kinds[1]), caused_by(Declined)):
        assert isinstance(caught, kinds[1])


@pytest.mark.parametrize(
    ("error", "options", "retry", "requests", "state"),
    [
        (wrapped(Declined()), {"final": caused_by(Declined), "not_applied": Shop.Problem}, (), 3, "failed"),
        (wrapped(Declined()), {"not_applied": caused_by(Declined)}, (), 3, "failed"),
        (wrapped(Declined()), {"not_applied": Shop.Problem}, caused_by(Declined), 1, "failed"),
        (wrapped(Declined()), {"final": caused_by(Declined), "transactional": True}, (), 1, "failed"),
        (wrapped(wrapped(Declined())), {"final": caused_by(Declined)}, (), 3, "started"),
        (Declined(), {"final": caused_by(Declined)}, (), 3, "started"),
    ],
)
@pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")
async def test_caused_by_classifies_an_error_only_by_its_direct_cause(
    log: EffectLog, error: Exception, options: dict[str, Any], retry: Any, requests: int, state: str
) -> None:
    @effect(key="pay", **options)
    def pay() -> None:
        raise error

    @durable_task(retry=Retry(delay=0.0, give_up_on=retry))
    def order() -> None:
        pay()

    with pytest.raises(RunFailed) as failed:
        await log.run(order)
    (row,) = (await log.run_service.stored(failed.value.run_id)).effects
    assert (row.requests, row.state, row.final) == (requests, state, "transactional" in options)


async def test_a_doubt_whose_cause_is_final_suggests_caused_by(log: EffectLog) -> None:
    @effect(key="pay", final=Declined, in_doubt="hold")
    def pay() -> None:
        raise Shop.Problem from Declined()

    @durable_task(retry=Retry(delay=0.0))
    def order() -> None:
        pay()

    cure = r"add effectlog.caused_by\(Declined\) to final="
    with pytest.warns(EffectLogWarning, match=cure), pytest.raises(RunHeld):
        await log.run(order)
    (doubt,) = await log.list_doubts()
    assert "caused_by(Declined)" in doubt.effect.error.message
    record = await (await log.get_run(doubt.run_id)).record()
    assert without_advice(doubt.effect.error) == record.attempts[0].error.message


@pytest.mark.parametrize("given", [(), ("CardError",), (Declined(),)])
def test_caused_by_takes_only_classes(given: tuple[Any, ...]) -> None:
    with pytest.raises(ConfigurationError, match="caused_by"):
        caused_by(*given)


@pytest.mark.parametrize("handled", [False, True])
async def test_a_retry_is_advised_only_if_it_could_help(
    log: EffectLog, caplog: pytest.LogCaptureFixture, handled: bool
) -> None:
    @effect(key="pay", final=Declined)
    def pay() -> None:
        raise Declined("no" * 20_000)

    @durable_task(retry=Retry(max_attempts=1))
    def order() -> None:
        try:
            pay()
        except Declined as error:
            if handled:
                raise OSError("the handler has failed") from error
            raise

    with caplog.at_level(logging.ERROR), pytest.raises(RunFailed) as failed:
        await log.run(order)
    for text in (str(failed.value), caplog.records[-1].getMessage()):
        assert ("effectlog retry" in text, "Nothing was applied" in text) == (False, True)
