"""Warns of a task that writes into its argument, because its caller doesn't see that write."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from effectlog._base.user_warnings import warn
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.decorators.stored_arguments import argument_fingerprints
from effectlog._core.engine.runtime import Runtime
from effectlog.codec import JsonCodec
from effectlog.errors import EncodingError


def check_task(runtime: Runtime, task: TaskSpec, given: Any, left: Any, unsaved: list[str]) -> None:
    """Compare a plain call's arguments with what the body has left. ``unsaved`` names fields of rows."""
    problems = [f"{', '.join(unsaved)} without saving; call save() inside the task"] if unsaved else []
    if left is not given:
        with suppress(EncodingError):
            before, after = argument_fingerprints(task, given), argument_fingerprints(task, left)
            differ = [one for one in before if before[one] != after.get(one, before[one])]
            # Lazy text reaches the task translated. That changes its fingerprint, but not what is stored.
            encode = JsonCodec().encode
            if changed := ", ".join(one for one in differ if encode(given[one]) != encode(left[one])):
                problems.append(f"its argument {changed}. A task gets a copy, so return the changed value")
    for problem in problems:
        if runtime.is_first("task-changed-argument", task.name, problem):
            warn("task-changed-argument", f"task {task.name} changed {problem}")
