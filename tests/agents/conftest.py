from dataclasses import replace

import pytest
from support.scripted_agents import KINDS

from effectlog import EffectLog


@pytest.fixture(params=KINDS)
def kind(request):
    return request.param


@pytest.fixture
async def log(tmp_path):
    async with EffectLog(tmp_path / "runs.db") as opened:
        # A framework's own asyncio tasks look like work, so a run is held only after 5 s without any.
        opened._runtime = replace(opened._runtime, patience=0.03)
        yield opened
