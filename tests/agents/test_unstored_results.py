"""Danger: a tool's result was not stored, and a replay calls the tool again or shows the model a stand-in."""

import pytest
from support.scripted_agents import KINDS, scripted, talk, twice

from effectlog import EffectLog, RunFailed, effect

pytestmark = pytest.mark.filterwarnings("ignore:.*its result could not be stored:effectlog.EffectLogWarning")
CALLS = []
LONG = "x" * 30_000


def read(name: str) -> str:
    CALLS.append(name)
    return LONG


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("declared", [False, True])
async def test_only_a_replay_fails(tmp_path, kind, declared):
    CALLS.clear()
    tool = effect(key="read:{name}")(read) if declared else read
    script = scripted(kind, [("read", {"name": "$prompt"})]).build([tool])
    async with EffectLog(tmp_path / "small.db", max_value_bytes=20_000) as log:
        assert await log.run(talk, "a") == "done"
        with pytest.raises(RunFailed, match="the task uses its result, which could not be stored"):
            await log.run(twice, "b")
    assert CALLS == ["a", "b"]
    assert script.ever_heard == {("ok", LONG)}
