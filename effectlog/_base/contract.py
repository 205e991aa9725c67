"""Describes how an external system handles a request that it receives twice.

A ``Destination`` is only data: it must not do I/O or depend on how effects are executed. The built-in
contracts are in ``effectlog.destinations``.

Invariant: missing information always makes a contract more cautious. If the key retention is unknown,
automatic resends stop after one hour. An error that matches no rule is classified as ``Verdict.UNKNOWN``.
"""

# Annotations are evaluated here: pydantic and ``get_type_hints`` would look for their names in ``effectlog``.

import dataclasses
import re
from collections.abc import Callable, Mapping
from datetime import date, timedelta
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Literal, get_args

from effectlog._base.validation import check_name, seconds, whole
from effectlog._compat.class_names import shown_in
from effectlog.clock import Duration, as_timedelta
from effectlog.errors import ConfigurationError

FailureRule = Literal["replayed", "forgotten", "new_key"]
After5xx = Literal["resend", "unknown"]
OnRepeat = Literal["replays", "returns_current", "rejects", "drops", "ignores"]
KeyPlace = Literal["header", "body", "argument", "directive"]

FOREVER: Final = timedelta.max
"""The ``retention`` of a destination that never forgets a key."""

CAUTIOUS_HORIZON: Final = timedelta(hours=1)
"""How long after the first request effectlog may resend automatically if the key retention is unknown."""

EXAMPLE_OPERATION_ID: Final = "7d444840-9dc0-51d1-b245-5ffdce74fad2"
"""A sample in the format of every operation id: a name-based UUID of 36 lower-case characters."""

_LARGEST_MARGIN: Final = timedelta(hours=1)
_FROM_RETENTION: Final = timedelta(days=-1)  # Sentinel: derive the margin. No real margin is negative.
_AS_LATE: Final = -1  # Sentinel: derive the burst from the rate.
_DURATIONS: Final = ("retention", "margin", "settle", "in_flight_wait")


class Unstated(timedelta):
    """The default settle time, which says nothing about a search's lag. A copy or a pickle keeps the type."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(timedelta(seconds=self.total_seconds()))


_SETTLE: Final = Unstated(seconds=2)


@shown_in("effectlog.destinations")
class Verdict(Enum):
    """The meaning of an error for the request that raised it. A verdict does not cover earlier requests."""

    APPLIED = "applied"
    """The error proves that the destination has applied the operation."""
    NOT_APPLIED = "not_applied"
    """The destination did not apply this request."""
    IN_FLIGHT = "in_flight"
    """The destination is still processing another request with this key. Retry later with the same key."""
    UNKNOWN = "unknown"
    """The error does not show whether the request was applied."""
    KEY_MISUSED = "key_misused"
    """The key was already used with different parameters, so a retry can't succeed."""


Classifier = Callable[[BaseException], Verdict]


def says_nothing(error: BaseException) -> Verdict:  # noqa: ARG001 - signature of a classifier
    """Classify every error as ``UNKNOWN``. This is the default for a contract without rules."""
    return Verdict.UNKNOWN


def means_all(error: BaseException) -> bool:  # noqa: ARG001 - signature of ``concerns_all``
    """Return ``True``: by default, a pause that the destination requests applies to all requests."""
    return True


def means_one(error: BaseException) -> bool:  # noqa: ARG001 - signature of ``concerns_all``
    """Return ``False``: a pause that an error requests applies only to the failed call."""
    return False


def names_nothing(error: BaseException) -> Any:  # noqa: ARG001 - signature of ``existing``
    """Return ``None``: by default, an error does not identify the object that already exists."""
    return None


@shown_in("effectlog")
@dataclasses.dataclass(frozen=True, slots=True)
class Rate:
    """A destination's rate limit: ``count`` requests per period, with up to ``burst`` sent at once.

    No period of length ``per`` contains more than ``count + burst`` requests. For example, ``Rate(90,
    timedelta(seconds=1), burst=10)`` never allows more than 100 requests in a second.

    Args:
        count: the number of requests per period.
        per: the period, in seconds or as a timedelta.
        burst: how many requests may start at once after idle time. Default: 0.1 seconds' worth, at least 1.
        name: lets several contracts share one rate limit. By default each contract and account has its own.

    Raises:
        ConfigurationError: a value is invalid.
    """

    count: int
    per: timedelta
    _: dataclasses.KW_ONLY
    burst: int = _AS_LATE
    name: str | None = None

    if TYPE_CHECKING:  # ``per`` accepts seconds or a timedelta, and is stored as a timedelta.

        def __init__(
            self, count: int, per: Duration, *, burst: int = ..., name: str | None = None
        ) -> None: ...

    def __post_init__(self) -> None:
        whole(self.count, "Rate(count", least=1)
        object.__setattr__(self, "per", timedelta(seconds=seconds(self.per, "Rate(per", positive=True)))
        if self.burst == _AS_LATE:
            object.__setattr__(self, "burst", max(1, round(0.1 / self.interval)))
        whole(self.burst, "Rate(burst", least=1)
        if self.name is not None:
            check_name("Rate(name=)", self.name)

    @property
    def interval(self) -> float:
        """The seconds between two evenly spaced requests."""
        return self.per.total_seconds() / self.count


@shown_in("effectlog")
@dataclasses.dataclass(frozen=True, slots=True)
class Destination:
    """The idempotency contract of an external system, or of one group of its endpoints.

    Pass the contract as ``@effect(..., destination=...)``. Only ``name`` is required. Durations accept
    seconds or a ``timedelta``, and are stored as ``timedelta``. Use ``replace`` to adjust a built-in
    contract::

        SQUARE.replace(retention=timedelta(hours=24))

    Args:
        name: the name of the endpoint group, such as ``"paypal/orders-v2"``.
        key_field: the header, body field, argument or directive that carries the operation id.
        max_key_length: the longest key that the destination accepts, in characters.
        key_pattern: a regular expression that the whole key must match.
        retention: how long the destination remembers a key, counted from the *first* request. If the
            retention is ``None`` (unknown), effectlog resends automatically for only one hour, because
            resending a forgotten key silently duplicates the effect. ``FOREVER`` means keys never expire.
        margin: time subtracted from the retention to allow for clock skew and network delay. The default is a
            tenth of the retention, but at most one hour.
        settle: how long an earlier request may take to become visible at the destination. A resend after a
            takeover waits this long. Under ``retry="caller"`` or ``"patient"``, the time since an error
            counts. A look-up that finds nothing is trusted only after this time. If you leave it out, a
            look-up's miss counts after 60 seconds, unless the destination would recognise the resend.
        failure_rule: how the destination treats a key after a definite failure. ``"replayed"``: it returns
            the stored failure again; ``"forgotten"``: it executes the next request with this key;
            ``"new_key"``: it requires a new key. An effect gets a new key only if the error carries the
            destination's response. After a 5xx, or without a response, the key stays the same.
        after_5xx: whether a resend is safe after a 5xx response. ``"resend"``: the same key may be sent
            again; ``"unknown"``: the destination may have applied the operation without keeping the key, so a
            resend may duplicate it. With ``"unknown"``, a look-up decides the outcome or the effect is held.
        on_repeat: how the destination responds when a successful request is repeated with the same key.
            ``"replays"``: with the first response; ``"returns_current"``: with the object's current state;
            ``"rejects"``: with an error that proves the object exists; ``"drops"``: with an ordinary success,
            doing nothing; ``"ignores"``: by applying the operation again.
        source: the URL of the documentation that these values come from.
        checked_on: the day (or month, ``"2026-11"``) on which that documentation was read.
        key_in: the part of the request that contains ``key_field``.
        in_flight_wait: the first retry delay after the destination reports that the key is still in flight.
        account: a label for the account, mode and region, such as ``"live/eu"``. Accounts do not share
            idempotency keys, so effectlog refuses to resend under a different label.
        look_up: instructions for finding the operation at the destination, by hand or in a look-up function;
            ``None`` if no way is known.
        classify: a function that returns the ``Verdict`` for an error. Not stored.
        existing: returns the existing object's id, or ``None``, from an ``APPLIED`` error. Not stored.
        rate: the destination's rate limit, enforced across all workers. Not stored.
        concerns_all: returns whether a pause that an error requests applies to the whole account. If the
            pause concerns only one object, only the failed call is delayed. Not stored.
        pause_after: pause the destination once the requests of this many runs in a row (at least 2) got no
            response or a 5xx. Single requests then probe it, and an answer ends the pause. Not stored.

    Raises:
        ConfigurationError: a value is invalid. The message names the contract and the field.
    """

    name: str
    _: dataclasses.KW_ONLY
    key_field: str | None = None
    max_key_length: int | None = None
    key_pattern: str | None = None
    retention: timedelta | None = None
    margin: timedelta = _FROM_RETENTION
    settle: timedelta = _SETTLE
    failure_rule: FailureRule = "replayed"
    after_5xx: After5xx = "resend"
    on_repeat: OnRepeat = "replays"
    source: str | None = None
    checked_on: date | str | None = None
    key_in: KeyPlace = "header"
    in_flight_wait: timedelta = timedelta(seconds=2)
    account: str | None = None
    look_up: str | None = None
    classify: Classifier = dataclasses.field(default=says_nothing, compare=False, repr=False)
    existing: Callable[[BaseException], Any] = dataclasses.field(
        default=names_nothing, compare=False, repr=False
    )
    rate: Rate | None = None
    concerns_all: Callable[[BaseException], bool] = dataclasses.field(
        default=means_all, compare=False, repr=False
    )
    pause_after: int | None = None

    if TYPE_CHECKING:  # Durations accept seconds or a timedelta, and are stored as a timedelta.

        def __init__(
            self,
            name: str,
            *,
            key_field: str | None = None,
            max_key_length: int | None = None,
            key_pattern: str | None = None,
            retention: Duration | None = None,
            margin: Duration = _FROM_RETENTION,
            settle: Duration = 2.0,
            failure_rule: FailureRule = "replayed",
            after_5xx: After5xx = "resend",
            on_repeat: OnRepeat = "replays",
            source: str | None = None,
            checked_on: date | str | None = None,
            key_in: KeyPlace = "header",
            in_flight_wait: Duration = 2.0,
            account: str | None = None,
            look_up: str | None = None,
            classify: Classifier = says_nothing,
            existing: Callable[[BaseException], Any] = names_nothing,
            rate: Rate | None = None,
            concerns_all: Callable[[BaseException], bool] = means_all,
            pause_after: int | None = None,
        ) -> None: ...

    def __post_init__(self) -> None:
        _check_texts(self)
        _check_choices(self)
        if self.retention is not None:
            _set_duration(self, "retention")
        if self.margin == _FROM_RETENTION:
            object.__setattr__(self, "margin", _default_margin(self.retention))
        for field in _DURATIONS[1:]:
            _set_duration(self, field)
        if self.retention is not None and self.margin > self.retention:
            raise _refused(self, "margin", "is longer than the retention, so nothing could ever be resent")
        object.__setattr__(self, "checked_on", _as_date(self))

    @property
    def deduplicates(self) -> bool:
        """Whether a second request with the same key is harmless (while the key is remembered)."""
        return self.on_repeat != "ignores"

    @property
    def limit_name(self) -> str:
        """The name of the rate limit: ``rate.name`` if set, otherwise the contract's name and account."""
        if self.rate is not None and self.rate.name is not None:
            return self.rate.name
        return self.name if self.account is None else f"{self.name} ({self.account})"

    def replace(self, **changes: Any) -> Destination:
        """Return a copy with the given fields changed. A default margin is recomputed from the retention."""
        unknown = changes.keys() - {field.name for field in dataclasses.fields(self)}
        if unknown:
            raise ConfigurationError(
                f"Destination {self.name!r} has no field {', '.join(sorted(unknown))}; "
                f"its fields are {', '.join(field.name for field in dataclasses.fields(self))}.",
                destination=self.name,
            )
        if self.margin == _default_margin(self.retention):
            changes.setdefault("margin", _FROM_RETENTION)
        return dataclasses.replace(self, **changes)

    def check_operation_id(self, operation_id: str = EXAMPLE_OPERATION_ID) -> None:
        """Check that the destination accepts ``operation_id`` (by default, a sample id) as a key.

        Raises ConfigurationError if the id is too long or contains characters that the contract forbids.
        """
        if self.max_key_length is not None and len(operation_id) > self.max_key_length:
            raise _refused(
                self,
                "max_key_length",
                f"allows {self.max_key_length} characters, but an operation id such as {operation_id!r} has "
                f"{len(operation_id)}: send a shorter value of your own and declare no key here",
            )
        if self.key_pattern is not None and not re.fullmatch(self.key_pattern, operation_id):
            raise _refused(
                self,
                "key_pattern",
                f"{self.key_pattern!r} does not match an operation id such as {operation_id!r}: check the "
                "pattern, or send a value of your own and declare no key here",
            )

    def send_horizon(self) -> timedelta | None:
        """Return how long after the first request the same key may be resent, or ``None`` for no limit.

        After that time the destination may have forgotten the key, so a resend could duplicate the effect. If
        the destination ignores keys, there is no time limit and only the ``in_doubt`` policy applies.
        """
        if not self.deduplicates or self.retention == FOREVER:
            return None
        if self.retention is None:
            return CAUTIOUS_HORIZON
        return self.retention - self.margin

    def shares_keys_with(self, other: Destination) -> bool:
        """Whether this destination also recognises keys that were sent under the ``other`` contract."""
        return (self.name, self.account) == (other.name, other.account)

    def to_json(self) -> dict[str, Any]:
        """Return the contract as JSON values, with durations in seconds and ``FOREVER`` as ``"forever"``."""
        data = {name: getattr(self, name) for name in _STORED}
        for name in _DURATIONS:
            data[name] = _seconds(data[name])
        if isinstance(self.checked_on, date):
            data["checked_on"] = self.checked_on.isoformat()
        return data

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Destination:
        """Rebuild a contract, without its functions, from ``to_json`` output. Unknown fields are ignored.

        A ``settle`` of two seconds counts as left out, because the default is stored as that.
        Raises ConfigurationError if the data is not a valid contract.
        """
        known: dict[str, Any] = {name: data[name] for name in _STORED if name in data}
        for name in _DURATIONS:
            if known.get(name) == "forever":
                known[name] = FOREVER
        if known.get("settle") == _SETTLE.total_seconds():
            del known["settle"]
        return cls(known.pop("name", ""), **known)


class Idempotent(Destination):
    """A contract that needs no key. Only running code must know that, so it is stored like any other."""

    __slots__ = ()

    def replace(self, **changes: Any) -> Destination:
        if "name" in changes and self.concerns_all is means_one:
            changes.setdefault("concerns_all", means_all)  # With its own name, it stands for one provider.
        return super().replace(**changes)


_CHOICES: Final = {
    "failure_rule": FailureRule,
    "after_5xx": After5xx,
    "on_repeat": OnRepeat,
    "key_in": KeyPlace,
}
_FUNCTIONS: Final = ("classify", "existing", "concerns_all")
# Functions can't be serialized, so a process that reads the record uses the functions declared in its own
# code. Rates and pauses are not stored because they are irrelevant to a request that was already sent.
_NOT_STORED: Final = {*_FUNCTIONS, "rate", "pause_after"}
_STORED: Final = tuple(
    field.name for field in dataclasses.fields(Destination) if field.name not in _NOT_STORED
)


def _default_margin(retention: timedelta | None) -> timedelta:
    """Return a tenth of the retention, at most one hour, so that a short retention still allows resends."""
    return min((CAUTIOUS_HORIZON if retention is None else retention) / 10, _LARGEST_MARGIN)


def _refused(contract: Destination, field: str, why: str) -> ConfigurationError:
    return ConfigurationError(
        f"Destination {contract.name!r}: {field} {why}.", destination=contract.name, field=field
    )


def _check_texts(contract: Destination) -> None:
    if not isinstance(contract.name, str) or not contract.name.strip():
        raise _refused(contract, "name", "must be a string that names the system, as in 'stripe/v1'")
    length = contract.max_key_length
    if length is not None and (not isinstance(length, int) or isinstance(length, bool) or length < 1):
        raise _refused(contract, "max_key_length", f"must be a positive number of characters, not {length!r}")
    try:
        re.compile(contract.key_pattern or "")
    except (re.error, TypeError) as error:
        raise _refused(contract, "key_pattern", f"is not a regular expression ({error})") from None
    if contract.rate is not None and not isinstance(contract.rate, Rate):
        raise _refused(contract, "rate", f"must be a Rate such as Rate(100, per=1), not {contract.rate!r}")
    if (runs := contract.pause_after) is not None and (not isinstance(runs, int) or runs <= 1):
        why = "one run that always fails must not stop all others"
        raise _refused(contract, "pause_after", f"must be a number of runs from 2 up, not {runs!r}: {why}")
    check_name("Destination(name=, account=)", contract.limit_name)
    for field in _FUNCTIONS:
        if not callable(getattr(contract, field)):
            raise _refused(contract, field, "must be a function that takes the error")


def _check_choices(contract: Destination) -> None:
    for field, choices in _CHOICES.items():
        value = getattr(contract, field)
        if value not in get_args(choices):
            allowed = ", ".join(repr(choice) for choice in get_args(choices))
            raise _refused(contract, field, f"must be one of {allowed}, not {value!r}")


def _set_duration(contract: Destination, field: str) -> None:
    """Convert a duration field to a timedelta in place. Raise ConfigurationError if it is invalid."""
    given = getattr(contract, field)
    try:
        value = as_timedelta(given)
    except TypeError, ValueError, OverflowError:
        value = None
    if value is None or isinstance(given, bool):
        raise _refused(
            contract, field, f"must be seconds or a timedelta such as timedelta(hours=24), not {given!r}"
        )
    object.__setattr__(contract, field, given if isinstance(given, Unstated) else value)
    if value < timedelta(0) or (field == "retention" and not value):
        raise _refused(contract, field, f"must be a positive duration, not {value}")


def _as_date(contract: Destination) -> date | None:
    value = contract.checked_on
    if value is None or isinstance(value, date):
        return value
    try:
        return date.fromisoformat(f"{value}-01" if re.fullmatch(r"\d{4}-\d{2}", value) else value)
    except TypeError, ValueError:
        raise _refused(
            contract, "checked_on", f"must be a date or a string like '2026-11', not {value!r}"
        ) from None


def _seconds(duration: timedelta | None) -> float | str | None:
    if duration is None or duration == FOREVER:
        return None if duration is None else "forever"
    return duration.total_seconds()
