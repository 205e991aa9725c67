"""Recognises a run key that lacks its id. Every later call without that id would get the first's result."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from effectlog._base.printable import shown
from effectlog._core.decorators.spec import TaskSpec
from effectlog._core.decorators.task import with_defaults
from effectlog._core.keys.template import texts_in
from effectlog.errors import KeyTemplateError

_NONE = re.compile(r"(?<![A-Za-z0-9])None(?![A-Za-z0-9])")


def missing_id(
    what: str, key: str, arguments: Mapping[str, Any], task: TaskSpec | None = None
) -> KeyTemplateError | None:
    """Return the refusal for a new run under this key, or None if the key is complete."""
    fields = task.key.empty_fields(key, with_defaults(task, arguments)) if task and task.key else None
    if fields:
        problem = f"the field {{{fields[0]}}} of its run key {shown(key)} is None or empty"
        way_on = f"write {{{fields[0]}?}} in key="
    elif fields is None and _NONE.search(key) and not any(map(_NONE.search, texts_in(dict(arguments)))):
        problem = f"its run key {shown(key)} has the part None, which no text argument contains"
        way_on = "build the key by a key= template with {name?}, or use another key only after this error"
    else:
        return None
    return KeyTemplateError(
        f"no run of {what} was made, because {problem}. Other such calls would get that run's result, so "
        f"supply the missing value. If it is optional, {way_on}. The key must stay the same: under another "
        'spelling, as by `or ""`, each stored run would execute again',
        field=fields[0] if fields else None,
        limit="key",
    )
