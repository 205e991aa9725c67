"""Danger: a run whose errors were stored with their secrets can't go on now that errors hide them."""

from support.released_builds import LATEST, environment_of
from support.snippets import run_snippet

PROGRAM = """
import os
from effectlog import EffectConflict, EffectLog, durable_task, effect
URL = "https://shop.example/pay?token=Yb3Nm5Vc"

@effect(key="charge", in_doubt="hold", final=ValueError, ignore="login")
def charge(login):
    print("charge")
    raise ValueError(f"{URL} refuses {login}")

@effect(key="mail", in_doubt="hold")
def mail(text):
    print("mail")

@effect(key="ship", in_doubt="hold", not_applied=OSError)
def ship():
    if os.environ["DAY"] != "good":
        raise OSError(f"no route to {URL}")
    print("ship")

@effect(key="alert", in_doubt="hold", after_doubt=True, ignore=os.environ["IGNORE"].split())
def alert(text):
    print("alert")

@durable_task(key="order", retry="caller")
def order(login):
    try:
        charge(login)
    except ValueError as error:
        mail(str(error))
    try:
        ship()
    except OSError as error:
        alert(str(error))
        raise

with EffectLog("shop.db"):
    try:
        order("Zq7Xw9Kp")
    except EffectConflict as error:
        print("conflict" if "ignore=" in str(error) else error)
    except OSError:
        print("down")
"""


def test_a_run_goes_on_and_an_alert_with_the_changed_text_names_its_cure(tmp_path) -> None:
    old = environment_of(LATEST)
    new = {name: text for name, text in old.items() if name != "PYTHONPATH"}

    def printed(build: dict[str, str], day: str, ignore: str = "") -> list[str]:
        done = run_snippet(PROGRAM, tmp_path, build | {"DAY": day, "IGNORE": ignore})
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    assert printed(old, "bad") == ["charge", "mail", "alert", "down"]
    assert printed(new, "bad") == ["conflict"]
    assert printed(new, "bad", ignore="text") == ["down"]
    assert printed(new, "good", ignore="text") == ["ship"]
