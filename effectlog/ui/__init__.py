"""A dashboard for inspecting runs and workers and for making operator decisions.

Requires the ``ui`` extra.
"""


def _lacks_extra(missing: ModuleNotFoundError) -> ModuleNotFoundError:
    message = "the web page needs the extra 'ui': pip install jinja2 starlette uvicorn"
    return ModuleNotFoundError(message, name=missing.name)


try:
    from effectlog.ui.app import asgi
except ModuleNotFoundError as missing:
    raise _lacks_extra(missing) from missing

__all__ = ["asgi"]
