"""Danger: ``erase`` deletes without being asked or hides what it skipped, or ``--keep-keys`` keeps none."""

from __future__ import annotations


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


def test_purge_keeps_keys_or_says_that_it_frees_them(terminal):
    run_id = cancelled(terminal, "a b")
    assert "shorter" in terminal.inside("purge", "--older-than", "2d", "--keep-keys", "1d").err
    done = terminal.inside("purge", "--older-than", "0s", "--keep-keys", "400d")
    assert (done.out, "freed" in done.err) == ("1 run purged\n", False)
    cancelled(terminal, "c")
    done = terminal.inside("purge", "--older-than", "0s", "--json")
    assert (done.json, done.err.count("freed 1 run key")) == ({"purged": 1}, 1)
    repeat = terminal.inside("enqueue", "shop_app:fails", "[1]", "--key", "a b", "--json").json
    assert (repeat["id"], repeat["state"], repeat["purged"]) == (run_id, "cancelled", True)
    assert "only looks like" in terminal.inside("enqueue", "shop_app:fails", "[1]", "--key", "a\xa0b").err
