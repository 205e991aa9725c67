"""Decides what an error proves, given the requests that Stripe's SDK has sent in one call of an effect.

A refusal speaks only for its own request. If another write may have been applied, the effect is in doubt.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

from msgspec import Struct

from effectlog._base.internals.of_clients import is_a
from effectlog._core.client_errors.failures import NOT_SENT, never_connected

_UNAUTHORIZED, _DECLINED, _IN_FLIGHT = 401, 402, 409
_REFUSALS: Final = {
    400: "stripe.InvalidRequestError",
    401: "stripe.AuthenticationError",
    402: "stripe.CardError",
    404: "stripe.InvalidRequestError",
}
_NOT_PROCESSED: Final = (None, 403, 429)
"""No connection, a missing permission, and a rate limit or lock timeout."""
_CLASSES: Final = _REFUSALS | {403: "stripe.PermissionError", 429: "stripe.RateLimitError"}
type StripeVerdict = Literal["declined", "refused"]


class Sent(Struct):
    """One request of the SDK, including the SDK's own retries of it."""

    writes: bool
    path: str
    account: str
    """The account that the headers name, or "" for that of the API key."""
    login: int
    """A hash of the API key."""
    v1: bool = False
    """Whether both the contract and the path are those of API v1. API v2 may do a part of the work."""
    our_key: bool = False
    """Whether effectlog chose the key, so that a resend would get the same response."""
    lost_try: bool = False
    """Whether the SDK has repeated a try whose outcome is unknown, or can do so unseen."""
    status: int | None = None
    replayed: bool = False
    """Whether Stripe says that it has executed nothing, and only repeats what it stores under the key."""
    answer: int | None = None
    """A hash of the key and the body of a successful response."""
    error: BaseException | None = None
    """What the SDK raised instead of returning a response."""

    @property
    def is_unsent(self) -> bool:
        """Whether it is a write whose every try has failed to connect."""
        return self.writes and self.status is None and not self.may_be_applied

    @property
    def may_be_applied(self) -> bool:
        if not self.writes or self.status is None:
            all_unsent = not self.lost_try and never_connected(self.error)
            return self.writes and not (all_unsent or isinstance(self.error, NOT_SENT))
        if self.status == _UNAUTHORIZED:
            return False
        # Stripe stores a 402 under the key. Most other refusals come before it looks for a lost try.
        after_lost_try = self.lost_try and self.status != _DECLINED
        return after_lost_try or self.status == _IN_FLIGHT or self.status not in range(400, 500)

    def has_raised(self, error: BaseException) -> bool:
        if self.status is None or self.error is not None:
            return error is self.error
        return is_a(error, "stripe.StripeError") and getattr(error, "http_status", None) == self.status

    def is_refused_by(self, error: BaseException, *, may_repeat: bool) -> bool:
        if may_repeat and (not self.writes or self.status in _NOT_PROCESSED):
            return self.has_raised(error) and isinstance(error, Exception)
        return self.has_raised(error) and is_a(error, _REFUSALS.get(self.status or 0, ""))


def follows_write(sent: Sequence[Sent], error: BaseException) -> bool:
    """Whether a write may have been applied, apart from the one that the error is about."""
    for one in sent:
        is_about_all_tries = not (one.lost_try and one.status in range(400, 500))
        if one.may_be_applied and not (is_about_all_tries and any(map(one.has_raised, _with_cause(error)))):
            return True
    return False


def is_about_unsent(sent: Sequence[Sent], error: BaseException) -> bool:
    """Whether the error is that of a write whose tries have all failed to connect."""
    return any(one.is_unsent and any(map(one.has_raised, _with_cause(error))) for one in sent)


def refusal_of(sent: Sequence[Sent], error: BaseException, *, may_repeat: bool) -> StripeVerdict | None:
    """Return "declined" for a 402 that a resend would get again, or "refused" if nothing was applied.

    A failed read or an unprocessed write counts only if the function ``may_repeat`` what it did before.
    """
    # Even an open read belongs to concurrent code, which may write next.
    if any(one.may_be_applied or not one.v1 or (one.status or one.error) is None for one in sent):
        return None
    for cause in _with_cause(error):
        if refused := [one for one in sent if one.is_refused_by(cause, may_repeat=may_repeat)]:
            return (
                "declined" if all(one.status == _DECLINED and one.our_key for one in refused) else "refused"
            )
    return None


def repeated_status(sent: Sequence[Sent], error: BaseException) -> int:
    """Return the error's status if Stripe repeats it for as long as the operation id stays, or else 0."""
    raising = [one for one in sent if any(map(one.has_raised, _with_cause(error)))]
    stored = all(one.replayed and one.v1 and one.our_key for one in raising)
    return (raising[0].status or 0) if raising and stored else 0


def mocked_refusal(error: BaseException, *, our_key: bool) -> list[Sent]:
    """Return the write that Stripe would have refused with a mock's error. Tests seldom give it a status."""
    for cause in _with_cause(error):
        for status, kind in _CLASSES.items():
            if is_a(cause, kind):
                return [Sent(True, "", "", 0, v1=True, our_key=our_key, status=status, error=cause)]
    return []


def _with_cause(error: BaseException) -> tuple[BaseException, ...]:
    """Leave out ``__context__``, because a fallback's error has the refusal there."""
    return (error,) if error.__cause__ is None else (error, error.__cause__)
