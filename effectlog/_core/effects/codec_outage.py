"""Releases a run whose codec raises CodecUnavailable, without losing the outcome of a request."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.stop import NoCodec
from effectlog._core.context import attempt_or_none, in_task_body
from effectlog._core.effects.sync_or_async import Operation
from effectlog.codec import Codec, JsonCodec
from effectlog.errors import CodecUnavailable, WithoutCodec

UNAVAILABLE = (WithoutCodec, CodecUnavailable)


def _stopped(attempt: Attempt, error: BaseException) -> WithoutCodec:
    attempt.refuse(NoCodec(str(error)))
    return WithoutCodec(str(error), run_id=attempt.run_id)


def guarded(codec: Codec) -> Codec:
    """Return the codec for code that a task's body may call."""
    return codec if type(codec) is JsonCodec else _Guarded(codec)


@dataclass(frozen=True)
class _Guarded:
    codec: Codec

    def encode(self, value: object) -> bytes:
        return self._call(self.codec.encode, value)

    def decode(self, *args: Any, **named: Any) -> Any:
        return self._call(self.codec.decode, *args, **named)

    def _call[T](self, method: Callable[..., T], *args: Any, **named: Any) -> T:
        try:
            return method(*args, **named)
        except CodecUnavailable as error:
            if in_task_body():
                raise _stopped(cast("Attempt", attempt_or_none()), error) from error
            raise


async def patiently[T](attempt: Attempt, key: str, encode: Callable[[], T]) -> T:
    """Encode a request's outcome, which exists only in this process. Wait one lease period for the codec."""
    began = time.monotonic()
    while True:
        try:
            return encode()
        except UNAVAILABLE as error:
            stopped, waited = _stopped(attempt, error), time.monotonic() - began
            if waited >= attempt.runtime.lease or attempt.body.interrupted:
                raise stopped from None
        attempt.calls.begin_request(key, None)  # The effect's ``timeout=`` has ended with its request.
        await _Pause(min(0.05 + waited, 0.5))


class _Pause(Operation[None]):
    """A sleep that neither the attempt's release nor the caller's timeout ends."""

    seconds: float
    shielded = True

    def block(self) -> None:
        time.sleep(self.seconds)

    async def wait(self) -> None:
        await asyncio.sleep(self.seconds)
