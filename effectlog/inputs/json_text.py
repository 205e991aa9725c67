"""Parses JSON that a person typed on the command line or into a form."""

from __future__ import annotations

import json
import math
import re
from typing import Any

from effectlog.codec.digits import written
from effectlog.errors import ConfigurationError
from effectlog.inputs.text import BLANKS
from effectlog.printable import shown

_ADVICE = {
    "[\u201c\u201d\u201e]": "replace the curly quotes by straight ones",
    r"^'|[\[{,:] ?'": "JSON has double quotes, not single ones",
    r"^-?[\d.]+,[\d.,]+$": "write a number with a decimal point and without groups, as in 1234.50",
}


def read_json(typed: str, name: str, *, finite: bool, advice: str) -> Any:
    """Parse JSON text. Parsed numbers keep the digits as they were typed.

    Error messages start with ``name``, and syntax errors end with ``advice``. Raises ConfigurationError for
    invalid JSON, for duplicate keys and, if ``finite`` is set, for NaN and infinity.
    """

    def number(text: str) -> float:
        if finite and not math.isfinite(float(text)):
            raise ConfigurationError(
                f"{name} has {shown(text)}, which is not a finite number; give the number that you meant"
            )
        return written(text)

    def members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found = {}
        for key, value in pairs:
            if key in found:
                raise ConfigurationError(f"{name} names the key {shown(key)} twice; keep the right one")
            found[key] = value
        return found

    text = typed.strip(BLANKS)
    try:
        return json.loads(text, parse_float=number, parse_constant=number, object_pairs_hook=members)
    except ConfigurationError:
        raise
    except RecursionError:
        raise ConfigurationError(f"{name} is nested too deeply to be stored") from None
    except ValueError as error:
        causes = [cause for form, cause in _ADVICE.items() if re.search(form, text)]
        raise ConfigurationError("; ".join([f"{name} is not JSON ({error})", *causes]) + advice) from None
