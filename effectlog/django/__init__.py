"""The Django app. Add ``"effectlog.django"`` to ``INSTALLED_APPS``."""

try:
    from effectlog.django.project import enqueue, get_log
except ModuleNotFoundError as missing:
    raise ModuleNotFoundError("effectlog.django needs the extra 'django': pip install django") from missing

__all__ = ["enqueue", "get_log"]
