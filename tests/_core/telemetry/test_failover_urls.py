"""urllib can't split a URL of several hosts, and a span that can't be described is left out."""

from __future__ import annotations

import pytest

from effectlog._core.telemetry import attributes
from effectlog.store.postgres_url import parse_url


@pytest.mark.parametrize("hosts", ["db1:5432,db2:5433", "[::1]:5432,[::2]:5433", "db1,[::1]:5432", "db1,db2"])
def test_its_hosts_are_the_address_of_the_server(hosts: str) -> None:
    found = attributes.message(
        "send", "send", "ship", parse_url(f"postgresql://shop:hunter@{hosts}/shop").name
    )
    assert found["server.address"] == hosts
    assert "server.port" not in found


def test_one_host_has_its_port() -> None:
    found = attributes.message("send", "send", "ship", parse_url("postgresql://shop@[::1]:5433/shop").name)
    assert (found["server.address"], found["server.port"]) == ("::1", 5433)
