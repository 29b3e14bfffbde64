"""Take from Compose's errors and warnings only the parts that cannot hold a password.

Compose quotes the values that it rejects, and they can come from the file, from ``.env`` or from the environment. Its
output ends up in CI logs and in the dashboard. Removing the values would need to know them, which is impossible for a
file that does not parse, and would let every new kind of message through. So only known phrases are kept.
"""

from __future__ import annotations

import re
from typing import Final

_NAME: Final = r"""["']?[-\w.]{1,80}["']?"""
_PHRASES: Final = (
    # Where the problem is.
    r"(?:(?<=failed to read )|(?<=env file )|(?<=env file: )|(?<=validating )|(?<=open ))/[^\s:]+",
    r"\b(?:services?|networks|volumes|configs|secrets)(?:\.[-\w]+|\.?\[[-\w]+\])+",
    rf"\b[Ss]ervice [\"']{_NAME}",
    rf"{_NAME} option(?= in)",
    r"\bline \d+(?:, column \d+)?|\bL\d+\.C\d+",
    # What it is.
    rf"The {_NAME} variable is not set\. Defaulting to a blank string",
    rf"required variable {_NAME} is missing a value|Missing mandatory value|(?<=interpolating )\$\{{\w+(?=:?\?)",
    r"[Ii]nvalid interpolation format|escape any \$ with another \$",
    rf"[Aa]dditional propert(?:y|ies) {_NAME}(?:, {_NAME})* (?:is )?not allowed",
    rf"Unsupported config option for [-\w.]+: {_NAME}|{_NAME} does not match any of the regexes",
    r"(?:must|should) be(?:,? (?:an?|or|null|boolean|number|integer|string|array|list|object|mapping)\b)+",
    r"(?:invalid|unexpected) type|non-unique (?:items|elements)|must be unique",
    r"\binvalid (?:containerPort|hostPort|IP address|proto|boolean|size|duration|syntax|spec)\b|Invalid port",
    rf"(?:depends on|refers to) (?:undefined )?(?:service|network|volume|secret|config) {_NAME}",
    r"which is undefined",
    r"Named volume|no declaration was found in the volumes section|undefined (?:network|secret|config)",
    rf"dependency cycle detected(?:: {_NAME}(?: -> {_NAME})+)?|can not depend on itself(?:: {_NAME})?",
    rf"Circular dependency between {_NAME}(?: and {_NAME})*|\bService {_NAME}(?= has neither)",
    r"has neither an image nor a build context|is not a valid \w+ value",
    r"Couldn't find env file|no such file or directory|permission denied|could not parse statement",
    r"unterminated quoted value|unexpected character|key cannot contain a space",
    r"(?:Scanner|Parser|Composer|Constructor)Error|yaml load error|found unexpected end of stream",
    r"mapping values are not allowed|did not find expected \w+|already defined",
)
_SAFE: Final = re.compile("|".join(_PHRASES))
CHARS_MAX: Final = 1000


def summarize(message: str) -> str:
    """Return the known phrases in a message from Compose, in their order. The result may be empty."""
    phrases = (phrase.removeprefix("${") for phrase in _SAFE.findall(message[-10 * CHARS_MAX :]))
    return ": ".join(dict.fromkeys(phrases))[:CHARS_MAX]
