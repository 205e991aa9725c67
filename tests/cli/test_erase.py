"""Danger: ``erase`` deletes without being asked or hides what it skipped, or ``--keep-keys`` keeps none."""

from __future__ import annotations

import pytest

from effectlog import ConfigurationError, Retry, RunFailed, RunPurged, durable_task, effect

paid: list[str] = []


@effect(key="pay", in_doubt="hold")
def pay(order: str) -> None:
    paid.append(order)


@durable_task(name="erase.sell", key="{order}")
def sell(order: str) -> str:
    pay(order)
    return "sold"


@durable_task(name="erase.ship", key="{order}")
def ship(order: str) -> None: ...


@durable_task
def signs_up() -> None: ...


@durable_task(retry=Retry(max_attempts=1))
def gives_up() -> None:
    raise ValueError


def cancelled(terminal, key):
    run_id = terminal.inside("enqueue", "shop_app:fails", "[1]", "--key", key).out.strip()
    assert terminal.inside("cancel", run_id).code == 0
    return run_id


def test_erase_lists_first_and_names_what_it_skips(terminal):
    first, second = cancelled(terminal, "a"), cancelled(terminal, "b")
    pending = terminal.inside("enqueue", "shop_app:fails", "[1]").out.strip()
    listed = terminal.inside("erase", first[-8:])
    assert (listed.code, "add --yes" in listed.err) == (1, True)
    assert listed.out.startswith(f"{first} would be erased: ")
    done = terminal.inside("erase", first, "--yes", "--json")
    assert (done.code, done.json["erased"], done.json["preview"]) == (0, [first], False)
    skipped = terminal.inside("erase", pending, "--yes")
    assert (skipped.code, f"{pending} skipped: it is pending" in skipped.out) == (1, True)
    again = terminal.inside("erase", first[-8:], second, "--yes")
    assert (again.code, f"{second} erased" in again.out, first[-8:] in again.err) == (1, True, True)
    assert "no run has the correlation id" in terminal.inside("erase", "--correlation", "x", "--yes").err
    for words in (), (first, "--correlation", "x"), (first, "--keep-keys", "6m"), ("--correlation", ""):
        assert terminal.inside("erase", *words, "--yes").code == 2


def test_purge_keeps_any_key_for_the_given_time(terminal):
    run_id = cancelled(terminal, "a b")
    assert "shorter" in terminal.inside("purge", "--older-than", "2d", "--keep-keys", "1d").err
    done = terminal.inside("purge", "--older-than", "0s", "--keep-keys", "400d")
    assert (done.out, "warning" in done.err) == ("1 run purged\n", False)
    repeat = terminal.inside("enqueue", "shop_app:fails", "[1]", "--key", "a b", "--json").json
    assert (repeat["id"], repeat["state"], repeat["purged"]) == (run_id, "cancelled", True)
    assert "only looks like" in terminal.inside("enqueue", "shop_app:fails", "[1]", "--key", "a\xa0b").err


def purged_order(terminal):
    paid.clear()
    with terminal.log() as log:
        log.sync.run(sell.with_options(correlation_id="ann"), "A-1")
        run_id = log.sync.find_run(sell, "A-1").id
    done = terminal.inside("purge", "--older-than", "0s", "--json")
    assert (done.json, done.err) == ({"purged": 1}, "")
    return run_id


@pytest.mark.parametrize("choice", ["{}", "--key A-1", "--key A-1 --task erase.sell", "--correlation ann"])
def test_erase_finds_a_purged_run_and_frees_its_key_only_with_keep_keys(terminal, choice):
    words = choice.format(run_id := purged_order(terminal)).split()
    listed = terminal.inside("erase", *words, "--keep-keys", "0s")
    assert listed.out.startswith(
        f"{run_id} would be erased: erase.sell, succeeded, purged earlier (run key A-1)\n"
    )
    assert (listed.code, listed.err) == (1, "effectlog: nothing was erased; add --yes\n")
    done = terminal.inside("erase", *words, "--yes", "--json")
    assert (done.code, done.json["erased"]) == (0, [run_id])
    with terminal.log(), pytest.raises(RunPurged):
        sell("A-1")
    assert paid == ["A-1"]
    assert terminal.inside("erase", "--key", "A-1", "--keep-keys", "0s", "--yes").code == 0
    with terminal.log():
        assert (sell("A-1"), paid) == ("sold", ["A-1", "A-1"])


def test_erase_asks_for_the_task_if_a_stored_and_a_purged_run_have_the_key(terminal):
    run_id = purged_order(terminal)
    with terminal.log():
        ship("A-1")
    refused = terminal.inside("erase", "--key", "A-1", "--yes")
    assert (refused.code, f"{run_id}  purged" in refused.err, "add --task" in refused.err) == (1, True, True)
    done = terminal.inside("erase", "--key", "A-1", "--task", "erase.sell", "--yes", "--json")
    assert done.json["erased"] == [run_id]


def test_a_correlation_id_with_stray_whitespace_is_refused_unless_a_run_has_it(terminal):
    with terminal.log() as log:
        for correlation in ("customer:7", "odd "):
            log.sync.enqueue(signs_up.with_options(correlation_id=correlation)).cancel(by="ann")
        with pytest.raises(ConfigurationError, match="ends in a blank"):
            log.sync.erase(correlation_id="customer:7 ")
    for words in (("erase", "--yes"), ("cancel",), ("retry",), ("undo", "--by", "ann")):
        for typed in ("customer:7\r", "customer:7 ", "\ufeffcustomer:7"):
            done = terminal.inside(*words, "--correlation", typed)
            assert (done.code, "Nothing was done; write customer:7" in done.err) == (1, True), done.err
    for typed, erased in (("odd ", 1), ("nobody", 0), ("customer:7", 1)):
        done = terminal.inside("erase", "--correlation", typed, "--yes", "--json")
        assert (done.code, len(done.json["erased"])) == (0, erased)


@pytest.mark.parametrize(
    "words",
    [
        "erase --yes --correlation ann --correlation=bob",
        "erase --key ann --yes --key bob",
        "cancel --task ann --task bob",
        "retry --state failed --state cancelled",
        "undo --by me --parent ann --parent bob",
        "purge --older-than 30d --older-than 0s",
        "pause --by me --destination ann --destination bob",
        "resume --destination ann --destination bob",
        "ask --effect ann --effect bob",
        "approve --key ann --key bob charge",
        "enqueue shop_app:fails [1] --key ann --key bob",
    ],
)
def test_a_command_that_changes_the_store_refuses_two_values_of_a_selector(terminal, words):
    cancelled(terminal, "bob")
    before = terminal.inside("runs", "--json").json
    done = terminal.inside(*words.split())
    assert (done.code, "takes one value" in done.err) == (2, True)
    assert terminal.inside("runs", "--json").json == before


def test_a_selector_may_repeat_its_value_and_a_listing_takes_the_last(terminal):
    run_id = cancelled(terminal, "bob")
    assert [one["id"] for one in terminal.inside("runs", "--key", "a", "--key", "bob", "--json").json] == [
        run_id
    ]
    assert terminal.inside("erase", "--key", "bob", "--key", "bob", "--yes", "--json").json["erased"] == [
        run_id
    ]


def test_purge_says_how_many_dead_letters_it_has_deleted(terminal):
    with terminal.log() as log, pytest.raises(RunFailed):
        log.sync.run(gives_up)
    assert "has deleted 1 dead letter," in terminal.inside("purge", "--older-than", "0s").err
