"""Let an experiment run a project with fixed addresses, if its services can do without them.

Skerry assigns addresses itself. Many test suites fix them only to make logs easier to read, and connect by name.
"""

from __future__ import annotations

import base64
import re
from functools import partial

from scheduler.jobspec.compose.project import Project, Service


def replace_fixed_addresses(project: Project) -> None:
    """Put a service's name in the place of its address in other services' URLs. Refuse any other use of it."""
    files = [
        base64.b64decode(content).decode(errors="replace")
        for manifest in project.manifests.values()
        for content in (manifest.get("data") or manifest.get("binaryData") or {}).values()
    ]
    services = project.services.values()
    for owner in services:
        for network, attachment in (owner.fields.value.get("networks") or {}).items():
            address = (attachment or {}).get("ipv4_address")
            if not address:
                continue
            pattern = rf"(?<![0-9.]){re.escape(address)}(?![0-9])"
            for service in services:
                if service is not owner:  # the owner's own URL may be where it listens, which must be an address
                    _replace_in_urls(service, pattern, owner.key)
            if any(re.search(pattern, text) for text in (*files, *(repr(service.job) for service in services))):
                advice = f"the project uses {address}, but Skerry assigns addresses; use the service's name"
                owner.fields.refuse(f"networks.{network}.ipv4_address", f"not supported; {advice}")
            project.bundle.warnings.append(
                f"{project.compose.label}: ipv4_address is ignored, and URLs in the file get the service's name "
                "instead; an address that is built into an image will not work"
            )


def _replace_in_urls(service: Service, pattern: str, name: str) -> None:
    job = service.job
    rewrite = partial(re.sub, rf"(://(?:[^/@\s]*@)?){pattern}", rf"\g<1>{name}")
    for key in ("command", "args"):
        if key in job:
            job[key] = [rewrite(word) for word in job[key]]
    if "env" in job:
        job["env"] = {variable: rewrite(value) for variable, value in job["env"].items()}
