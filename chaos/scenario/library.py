from __future__ import annotations

from importlib import resources
from pathlib import Path

from chaos.errors import ScenarioInvalid
from chaos.scenario.model import Scenario, parse_scenario

_SUFFIX = ".toml"


def builtin_scenarios() -> list[Scenario]:
    """Return the built-in scenarios, sorted by name."""
    found = [
        entry for entry in resources.files("chaos").joinpath("scenarios").iterdir() if entry.name.endswith(_SUFFIX)
    ]
    return [
        parse_scenario(entry.read_text(encoding="utf-8"), entry.name)
        for entry in sorted(found, key=lambda entry: entry.name.removesuffix(_SUFFIX))
    ]


def load_scenario(name_or_path: str) -> Scenario:
    """Load a built-in scenario by name, or a scenario file by path.

    Raises:
        ScenarioInvalid: The scenario does not exist or is invalid.
    """
    if name_or_path.endswith(_SUFFIX) or "/" in name_or_path:
        try:
            text = Path(name_or_path).read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise ScenarioInvalid(f"cannot read {name_or_path}: {error}", hint="pass the path of a TOML file") from None
        return parse_scenario(text, name_or_path)
    known = {scenario.name: scenario for scenario in builtin_scenarios()}
    if name_or_path not in known:
        raise ScenarioInvalid(f"there is no scenario {name_or_path!r}", hint=f"built-in scenarios: {', '.join(known)}")
    return known[name_or_path]
