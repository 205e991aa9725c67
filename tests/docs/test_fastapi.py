"""What docs/guides/fastapi.md says beside its commands, which ``test_pages`` follows."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support.manual import read_page
from support.reader import surprises

PAGE = read_page("guides/fastapi.md")
WITHOUT_A_WORKER_PROCESS = """
```console
$ CRASH=1 uvicorn web:app --port 8000 --no-access-log > sent.txt &
…
… Uvicorn running …
$ { curl -X POST '127.0.0.1:8000/orders/A-1?cents=7'; wait $!; } &> /dev/null; cat sent.txt
charged 7 with …
$ uvicorn web:app --port 8000 --no-access-log >> sent.txt &
…
… Uvicorn running …
$ curl -X POST '127.0.0.1:8000/orders/A-1?cents=7'
{"created":false}
$ curl '127.0.0.1:8000/orders/A-1?wait=true'
{"state":"succeeded","charge":"ch_A-1"}
$ curl 127.0.0.1:8000/orders/A-2
{"detail":"Not Found"}
$ kill $!; wait $!
…
… Application shutdown complete.
…
$ effectlog doctor --store shop.db > /dev/null && cat sent.txt
charged 7 with …
receipt for ch_A-1
```
"""


@pytest.mark.slow
def test_a_worker_inside_the_server_finishes_the_order_of_a_killed_server(tmp_path: Path) -> None:
    (with_worker,) = re.findall(r"`(async with log, .*?:)`", PAGE)
    files = PAGE.partition("```console")[0].replace("async with log:", with_worker)
    assert list(surprises(files + WITHOUT_A_WORKER_PROCESS, tmp_path)) == []
