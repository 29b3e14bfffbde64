"""Build Compose projects in their normalised form."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import patch

from scheduler.jobspec.compose.convert import convert_compose
from scheduler.jobspec.compose.normalise import Compose
from scheduler.jobspec.manifest import Bundle

Json = dict[str, Any]
DATA = {"type": "volume", "source": "data", "target": "/data"}


def project(services: dict[str, Json], directory: Path = Path("/nowhere"), **sections: Json) -> Bundle:
    model = {
        "name": "my_shop",
        "services": {key: {"image": "app"} | service for key, service in services.items()},
    } | sections
    with patch.object(Compose, "model", return_value=model):
        return convert_compose(Compose([directory / "compose.yaml"], {}))


def bind(source: Path | str, target: str = "/app", **more: Any) -> Json:
    return {"type": "bind", "source": str(source), "target": target, "bind": {}, **more}
