"""``examples/stripe_shop.py``, with a store whose clock the test moves."""

from pathlib import Path
from unittest.mock import patch

from support.moved_time import MovedTime

with patch("effectlog.EffectLog", lambda store: MovedTime(store, Path.cwd()).log()):
    from stripe_shop import app  # noqa: F401
