"""Danger: an order's number names another run because of its id, or finds nothing without a word."""

from __future__ import annotations

import shlex

import pytest
from support.chosen_ids import erased, orders

from effectlog._tools.operator import run_search
from effectlog.store.sql import reads

COMMANDS = [
    ["show"],
    ["retry"],
    ["cancel"],
    ["undo", "--by", "me"],
    ["erase", "--yes"],
    ["resolve", "charge", "--not-applied", "--by", "me"],
    ["approve", "pay", "--by", "me"],
    ["reject", "pay", "--by", "me"],
    ["send", "paid", "5", "--by", "me"],
]


@pytest.fixture(params=["sqlite", "postgres"])
def shop(request, terminal):
    if request.param == "postgres":
        return type(terminal)(terminal.folder, request.getfixturevalue("postgres_database"))
    return terminal


@pytest.mark.parametrize("number", ["1195", "a195", "20271195"])
async def test_an_order_number_names_no_run_whose_id_ends_alike(terminal, number):
    async with terminal.log() as log:
        (other,) = await orders(log, "order:1034", id_ends=number)
        (meant,) = await orders(log, f"order:{number.upper()}")
    before = terminal.inside("runs", "--json").json
    for verb, *rest in COMMANDS:
        done = terminal.inside(verb, number, *rest)
        assert (done.code, done.out) == (1, ""), verb
        assert f"{other} (run key order:1034)" in done.err
        assert f"'order:{number.upper()}' of run {meant}" in done.err
    assert terminal.inside("runs", "--json").json == before
    assert terminal.inside("cancel", meant, "--json").json["done"] == [meant]


async def test_the_number_of_a_missing_or_erased_order_cancels_no_run(shop):
    async with shop.log() as log:
        (other,) = await orders(log, "order:1034", id_ends="fffa1195")
        await erased(log, "order:A1195")
    for typed in ("1195", "a1195"):
        assert shop.inside("cancel", typed).code == 1
    assert shop.inside("cancel", "fffa1195", "--json").json["done"] == [other]


async def test_a_short_number_is_no_id_even_if_no_key_has_it(terminal):
    async with terminal.log() as log:
        (run_id,) = await orders(log, "order:7", id_ends="20271195")
        await orders(log, f"dead:{run_id}:1")
    done = terminal.inside("show", "1195")
    assert (done.code, "it may be an order number" in done.err) == (1, True)
    for typed in ("20271195", "...1195"):  # As a table has it, and as nobody writes an order.
        assert terminal.inside("show", typed, "--json").json["id"] == run_id


async def test_a_part_of_a_key_selects_nothing_and_names_the_keys(shop):
    async with shop.log() as log:
        old, _, new = await orders(log, "order:1195", "order:1196", "Refund:1195")
        gone = await erased(log, "gift:1195")
    for words, code, out in (
        (["runs"], 0, "no runs\n"),
        (["runs", "--json"], 0, "[]\n"),
        (["cancel"], 0, "0 runs cancelled or cancelling\n"),
        (["show"], 1, ""),
    ):
        done = shop.inside(*words, "--key", "1195")
        assert (done.code, done.out) == (code, out)
        assert f"contain it: 'Refund:1195' of run {new}, 'order:1195' of run {old}. " in done.err
        assert f"Run {gone} with the key 'gift:1195' was purged or erased" in done.err
    assert "contain it" not in shop.inside("runs", "--key", "order:1195", "--state", "failed").err
    assert {run["state"] for run in shop.inside("runs", "--json").json} == {"pending"}


async def test_a_search_that_was_cut_short_gives_the_command_that_goes_on(shop, monkeypatch):
    monkeypatch.setattr(run_search, "_SECONDS", 0)
    monkeypatch.setattr(reads, "_STRETCH", 4)
    async with shop.log() as log:
        await orders(log, "order:-A195", *(f"other:{number}" for number in range(9)))
        await orders(log, "order:7", id_ends="ffffa195")
    said = [shop.inside("runs", "--key=-a195").err]
    while "was cut short" in said[-1]:
        said.append(shop.inside(*shlex.split(said[-1].partition("older runs: effectlog ")[2])).err)
    assert ["'order:-A195' of run" in one for one in said] == [False, False, True]
    assert shop.inside("cancel", "a195").code == 1, "the search didn't reach the order"


async def test_a_store_of_ones_own_is_searched_through_its_list(terminal):
    async with terminal.log() as log:
        ids = await orders(log, "order:1195", *(f"other:{number}" for number in range(150)))
        del log.run_service.engine.reads.runs_like  # That leaves the fallback.
        found = await run_search.matches_of(log.run_service, "1195", 5)
    assert (found.keys, found.before) == ({ids[0]: "order:1195"}, None)
