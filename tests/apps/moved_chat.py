"""``examples/support_chat.py``, with a store whose clock the test moves."""

from pathlib import Path
from unittest.mock import patch

from support.moved_time import MovedTime

with patch("effectlog.EffectLog", lambda store, **options: MovedTime(store, Path.cwd()).log(**options)):
    from support_chat import app  # noqa: F401
