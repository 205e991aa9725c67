"""Danger: this build fingerprints a value otherwise than an earlier one, so that a repeat pays again."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.released_builds import LATEST, environment_of

import effectlog

HERE = Path(__file__).parent
COUNT = 2000


@pytest.mark.slow
@pytest.mark.history
@pytest.mark.gate_runs("0")
@pytest.mark.parametrize("seed", range(10))
def test_a_value_has_the_bytes_and_fingerprints_that_the_last_release_gave_it(seed, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(HERE)
    import random_values

    environment = environment_of(LATEST)
    environment["PYTHONPATH"] += f"{os.pathsep}{HERE}"
    command = [sys.executable, "-c", "import random_values; random_values.main()", str(seed), str(COUNT)]
    build, released = json.loads(subprocess.check_output(command, cwd=tmp_path, env=environment))
    assert build != effectlog.__file__
    assert 0.9 * COUNT < sum(isinstance(forms[0], dict) for forms in released) < len(released)
    for value, forms in zip(random_values.values(seed, COUNT), released, strict=True):
        assert random_values.forms_of(value) == forms
