"""Load a scenario for a test."""

from collections.abc import Mapping

from chaos.scenario.schema import Scenario, parse_scenario, scenario_text


def load_scenario(name_or_path: str, params: Mapping[str, str] | None = None) -> Scenario:
    """Load a built-in scenario by name, or a scenario file by path. `params` is as in `parse_scenario`.

    Raises:
        ScenarioInvalid: The scenario does not exist or is invalid.
    """
    return parse_scenario(scenario_text(name_or_path), name_or_path, params)
