"""Keys are hidden by the words around them, so a test of a message can check that those still match."""

from unittest.mock import patch

from effectlog._base import user_warnings


def is_hidden(key: str, message: object) -> bool:
    """Whether the message names the key, and ``effect_keys=False`` would hide it."""
    with patch.object(user_warnings, "show_effect_keys", new=False):
        return key in str(message) and key not in user_warnings.without_keys(str(message))
