"""A trip of flight, hotel and car. No car is left, so the hotel and the flight are cancelled again.

    python examples/book_trip.py

Each booking names the effect that reverses it. A real agency gets ``operation_id()`` as its idempotency key.
"""

import logging
from tempfile import TemporaryDirectory

from effectlog import ActionRefused, EffectLog, RunFailed, durable_task, effect, operation_id

booked: dict[str, str] = {}  # The agency's books: what each code stands for.


class SoldOutError(Exception):
    """The agency has nothing left."""


@effect(key="cancel:{code}", in_doubt="resend")  # Cancelling twice does no harm.
def cancel_booking(code: str, what: str) -> None:  # The booking's result, and one of its arguments.
    booked.pop(code, None)
    print(f"  {what} cancelled")


@effect(key="book:{what}", final=SoldOutError, undo=cancel_booking)
def book(what: str, city: str) -> str:
    if (what, city) == ("car", "Oslo"):
        raise SoldOutError(f"no car is left in {city}")
    code = operation_id()
    booked[code] = what
    print(f"  {what} booked")
    return code


@durable_task(on_failure="undo")
def book_trip(city: str) -> list[str]:
    return [book(what, city) for what in ("flight", "hotel", "car")]


def main(path: str) -> None:
    """Two clicks on 'Book' are one trip, and so one undo."""
    with EffectLog(path) as log:
        for click in ("first", "second"):
            try:
                book_trip.once("trip:T-1", "Oslo")
            except RunFailed as error:
                print(f"{click} click: {error.message}")
        print("still booked:", ", ".join(booked.values()) or "nothing")
        try:
            log.sync.find_run(book_trip, "trip:T-1").retry()
        except ActionRefused as error:
            print(f"no retry: {error.reason}")


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # The dead letter is expected here.
    with TemporaryDirectory() as folder:
        main(f"{folder}/trips.db")
