"""Recognises the exceptions by which a program or a person at a debugger says "stop".

A worker treats them as any other error. A caller that executes its own run doesn't try again after one.
The task hasn't chosen a signal handler's exit, so that one releases the run, and stops a worker too.
"""

from __future__ import annotations

from effectlog._base.error_info import is_joined, leaves, type_name, with_causes
from effectlog._base.internals.handlers import raised_by_signal_handler
from effectlog._base.internals.of_clients import raised_in
from effectlog.errors import EffectFailed, RunFailed, RunHeld

CALLED_EXIT = "called sys.exit"
"""Stands in the RuntimeError that keeps a SystemExit from ending an event loop."""
_OF_DEBUGGERS = {"bdb.BdbQuit", "_pytest.outcomes.Exit"}


def quit_in(error: BaseException | None) -> BaseException | None:
    """Return the SystemExit, or the debugger's ``quit``, that has led to this error.

    An ``except Exception`` wraps a ``quit`` by accident. Code that wraps a SystemExit has meant to stop it.
    """
    for one in with_causes(error) if error is not None else ():
        if is_debuggers(one):
            return one
        if isinstance(one.__cause__, SystemExit) and _is_our_wrapper(one):
            return one.__cause__
    exits = (leaf for leaf in leaves(error) if isinstance(leaf, SystemExit))
    return next((one for one in exits if not isinstance(one, EffectFailed)), None)  # Unless it is in final=.


def is_debuggers(error: BaseException | None) -> bool:
    """Whether a debugger has just raised this. pdb calls ``sys.exit``."""
    if isinstance(error, SystemExit):
        return raised_in(error, "pdb", "do_quit")
    return error is not None and type_name(type(error)) in _OF_DEBUGGERS and not is_joined(type(error))


def is_signals(quit_: BaseException) -> bool:
    """Whether a signal handler has raised this. A debugger's code gets the interrupted frame too."""
    return raised_by_signal_handler(quit_) and not is_debuggers(quit_)


def _is_our_wrapper(error: BaseException) -> bool:
    return (
        CALLED_EXIT in str(error) if type(error) is RuntimeError else isinstance(error, RunFailed | RunHeld)
    )
