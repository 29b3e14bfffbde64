from __future__ import annotations

from collections.abc import Iterable, Sequence

from scheduler.model import Requirement
from scheduler.units import whole_number


def contradictory_key(requirements: Iterable[Requirement]) -> str:
    """Return the first label key whose requirements contradict each other, or "" if all can be met."""
    by_key: dict[str, list[Requirement]] = {}
    for requirement in requirements:
        by_key.setdefault(requirement.key, []).append(requirement)
    return next((key for key, group in by_key.items() if not (_met_if_absent(group) or _met_by_some_value(group))), "")


def _met_if_absent(group: Sequence[Requirement]) -> bool:
    """Return whether a missing label meets all requirements."""
    return all(requirement.operator in ("NotIn", "DoesNotExist") for requirement in group)


def _met_by_some_value(group: Sequence[Requirement]) -> bool:
    """Return whether some label value meets all requirements."""
    if any(requirement.operator == "DoesNotExist" for requirement in group):
        return False
    listed = next((requirement.values for requirement in group if requirement.operator == "In"), None)
    if listed is not None:
        return any(all(_matches(requirement, value) for requirement in group) for value in listed)
    above = [whole_number(requirement.values[0]) or 0 for requirement in group if requirement.operator == "Gt"]
    below = [whole_number(requirement.values[0]) or 0 for requirement in group if requirement.operator == "Lt"]
    return not above or not below or min(below) - max(above) > 1


def _matches(requirement: Requirement, value: str) -> bool:
    if requirement.operator in ("In", "NotIn"):
        return (value in requirement.values) == (requirement.operator == "In")
    if requirement.operator == "Exists":
        return True
    number, bound = whole_number(value), whole_number(requirement.values[0]) or 0
    return number is not None and (number > bound if requirement.operator == "Gt" else number < bound)
