"""The ``Idempotency-Key`` header for FastAPI and Starlette. Requires the ``web`` extra."""

from effectlog._core.runs.request_deadline import RunUnderWay

try:
    from effectlog.web.key import IdempotencyKey
    from effectlog.web.responses import answer_errors
except ModuleNotFoundError as missing:
    _NEEDS = "effectlog.web needs the extra 'web': pip install starlette"
    raise ModuleNotFoundError(_NEEDS, name=missing.name) from missing

__all__ = ["IdempotencyKey", "RunUnderWay", "answer_errors"]
