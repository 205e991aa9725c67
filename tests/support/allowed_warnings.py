"""For tests that make a mistake on purpose. Any other warning fails its test."""

import pytest

from effectlog._base.user_warnings import unraised


def allows(*codes: str) -> pytest.MarkDecorator:
    """Return the mark that silences effectlog's warnings with these codes."""
    return pytest.mark.filterwarnings(rf"ignore:.*\[({'|'.join(codes)})\]$:effectlog.EffectLogWarning")


def take_unraised() -> list[str]:
    """Return the codes of the warnings that would fail this test once it has ended, and let it pass."""
    return [unraised.popleft().code for _ in range(len(unraised))]
