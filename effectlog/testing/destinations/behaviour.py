"""Defines the kinds of simulated destination and the contract that each kind documents.

A ``Behaviour`` describes how the server really acts, and its ``contract`` holds the server's promises. Two
kinds are deliberately misleading. ``forgets`` drops its keys long before its documented retention ends. With
``late``, the first request takes effect only after a look-up has searched for it.

Invariant: every kind except ``forgets`` honours its contract.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from datetime import date, timedelta
from typing import TYPE_CHECKING, Any, Final

from effectlog.clock import as_timedelta, in_seconds
from effectlog.contract import Destination, Verdict
from effectlog.destinations.responses import by_code, read_answer

if TYPE_CHECKING:
    from effectlog.clock import Duration

KEY_HEADER: Final = "Idempotency-Key"
IN_FLIGHT: Final = "request_in_flight"
KEY_MISUSED: Final = "key_used_with_other_parameters"
EXISTS: Final = "already_exists"
NEW_KEY: Final = "take_a_new_key"
_NOTHING: Final = timedelta(0)


def _existing(error: BaseException) -> Any:
    return read_answer(error).find("existing")


_CLASSIFY: Final = by_code(
    (Verdict.IN_FLIGHT, 409, IN_FLIGHT),
    (Verdict.KEY_MISUSED, 400, KEY_MISUSED),
    (Verdict.APPLIED, 409, EXISTS),
    (Verdict.NOT_APPLIED, 422, NEW_KEY),
)


@dataclass(frozen=True, slots=True)
class Behaviour:
    """The behaviour of a simulated destination.

    Args:
        contract: the documented contract. ``contract.on_repeat`` also sets how repeated requests are handled.
        remembers: how long the destination really keeps an idempotency key.
        stores_below: responses with a lower HTTP status are stored with the key and returned for repeats.
        asks_new_key: whether the destination refuses a key that a failed request has used.
        index_lag: the delay before a look-up can find an effect, or ``None`` if look-ups are unsupported.
        lands_after_look_up: whether an operation's first request takes effect only after a look-up for it.
    """

    contract: Destination
    remembers: timedelta = timedelta(hours=24)
    stores_below: int = 500
    asks_new_key: bool = False
    index_lag: timedelta | None = _NOTHING
    lands_after_look_up: bool = False

    if TYPE_CHECKING:  # Durations are accepted as seconds or timedelta, and stored as timedelta.

        def __init__(
            self,
            contract: Destination,
            remembers: Duration = timedelta(hours=24),
            stores_below: int = 500,
            asks_new_key: bool = False,
            index_lag: Duration | None = _NOTHING,
            lands_after_look_up: bool = False,
        ) -> None: ...

    def __post_init__(self) -> None:
        object.__setattr__(self, "remembers", as_timedelta(self.remembers))
        if self.index_lag is not None:
            object.__setattr__(self, "index_lag", as_timedelta(self.index_lag))

    def changed(self, *, remembers: Duration | None = None, index_lag: Duration | None = None) -> Behaviour:
        """Return a copy with these durations (seconds or timedelta). ``None`` keeps the current value."""
        return replace(
            self,
            remembers=self.remembers if remembers is None else as_timedelta(remembers),
            index_lag=self.index_lag if index_lag is None else as_timedelta(index_lag),
        )


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject into one future request.

    Args:
        applies: whether the request takes effect despite the fault.
        lose: drop the connection instead of responding.
        status: respond with this HTTP status instead of success.
        code: the error code in the response, if ``status`` is set.
        delay_before: seconds (or a timedelta) between receiving the request and letting it take effect.
        delay_after: the delay between the effect and the response. ``release()`` ends both delays early.
    """

    applies: bool = True
    lose: bool = False
    status: int | None = None
    code: str = "simulated_failure"
    delay_before: float = 0.0
    delay_after: float = 0.0

    if TYPE_CHECKING:  # Durations are accepted as seconds or timedelta, and stored as seconds.

        def __init__(
            self,
            applies: bool = True,
            lose: bool = False,
            status: int | None = None,
            code: str = "simulated_failure",
            delay_before: Duration = 0.0,
            delay_after: Duration = 0.0,
        ) -> None: ...

    def __post_init__(self) -> None:
        object.__setattr__(self, "delay_before", in_seconds(self.delay_before))
        object.__setattr__(self, "delay_after", in_seconds(self.delay_after))

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def _contract(kind: str, **fields: Any) -> Destination:
    keyed = fields.get("on_repeat") != "ignores"
    defaults: dict[str, Any] = {
        "key_field": KEY_HEADER if keyed else None,
        "retention": timedelta(hours=24) if keyed else None,
        "settle": _NOTHING,
        "in_flight_wait": timedelta(seconds=0.05),
        "failure_rule": "forgotten",
        "source": "effectlog.testing.destinations",
        "checked_on": date(2026, 11, 1),
        "classify": _CLASSIFY,
        "existing": _existing,
    }
    return Destination(f"simulated/{kind}", **(defaults | fields))


_SEARCH: Final = "GET /effects?operation=…"
_LAG: Final = timedelta(seconds=30)

KINDS: Final[dict[str, Behaviour]] = {
    "replay": Behaviour(_contract("replay")),
    "replay_errors": Behaviour(_contract("replay_errors", failure_rule="replayed"), stores_below=600),
    "success_only": Behaviour(_contract("success_only"), stores_below=300),
    "new_key": Behaviour(_contract("new_key", failure_rule="new_key"), stores_below=300, asks_new_key=True),
    "current": Behaviour(_contract("current", on_repeat="returns_current")),
    "reject": Behaviour(_contract("reject", on_repeat="rejects")),
    "drop": Behaviour(
        _contract("drop", on_repeat="drops", retention=timedelta(minutes=5)),
        remembers=timedelta(minutes=5),
        index_lag=None,
    ),
    "look_up": Behaviour(
        _contract("look_up", on_repeat="ignores", settle=_LAG, look_up=_SEARCH), index_lag=_LAG
    ),
    "blind": Behaviour(_contract("blind", on_repeat="ignores"), index_lag=None),
    "forgets": Behaviour(_contract("forgets"), remembers=timedelta(hours=1)),
    "late": Behaviour(_contract("late", on_repeat="ignores", look_up=_SEARCH), lands_after_look_up=True),
}
"""The behaviour of each kind of simulated destination, by name."""
