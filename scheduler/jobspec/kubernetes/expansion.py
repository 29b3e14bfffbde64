"""Give ``$(NAME)`` and ``$$`` the meaning that they have in Kubernetes.

Kubernetes turns every ``$$`` into ``$``. A job file does so only in ``$$(NAME)``, so that ``$$`` in a script stays the
shell's process ID.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from scheduler.jobspec.manifest import Fields
from scheduler.model.containers.task import CHECKS_BYTES_MAX
from scheduler.model.secrets import VARIABLE_REFERENCE

_TOKEN: Final = re.compile(r"\$\$|\$\(([-.\w]+)\)")
_ESCAPE: Final = re.compile(r"\$\$(\([-.\w]+\))?")


def job_file_text(parent: Fields, key: str, text: object) -> object:
    """Return the text that a job file needs for the same result. Other values are left to job validation."""
    if not isinstance(text, str):
        return text

    def unescape(match: re.Match[str]) -> str:
        following = VARIABLE_REFERENCE.match(text, match.end())
        if not match[1] and following and not following[1]:
            parent.refuse(key, "a job file cannot express $$ directly before $(NAME); put the $ into a variable")
        return match[0] if match[1] else "$"

    return _ESCAPE.sub(unescape, text)


def expand_probe_argument(parent: Fields, key: str, text: object, values: Mapping[str, str]) -> object:
    """Expand an argument of an ``exec`` probe. Like the kubelet, it sees only each variable's ``value`` as written."""
    if not isinstance(text, str):
        return text
    if sum(len(values.get(name, "")) for name in _TOKEN.findall(text)) > CHECKS_BYTES_MAX:
        parent.refuse(key, f"has more than {CHECKS_BYTES_MAX} bytes when its variables are expanded")
        return ""
    return _TOKEN.sub(lambda match: values.get(match[1], match[0]) if match[1] else "$", text)
