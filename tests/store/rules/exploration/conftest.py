"""The explored histories make every mistake on purpose, also in fixtures that several tests share."""

import warnings

import pytest

from effectlog import EffectLogWarning


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    warnings.simplefilter("ignore", EffectLogWarning)  # pytest restores the filters after each test.
