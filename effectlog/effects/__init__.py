"""Runs one effect call: replay, doubt, the *started* record, the request and its outcome.

``Call`` defines these steps once, as a generator of operations. ``run_blocking`` drives the generator for
sync functions, and ``run_async`` drives it for async functions.
"""

from effectlog.decorators.effect import effect  # The first build had the decorator here.

__all__ = ["effect"]
