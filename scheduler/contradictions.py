from __future__ import annotations

from collections.abc import Iterable, Sequence

from scheduler.model import Requirement
from scheduler.units import whole_number


def never_met(rows: Iterable[Requirement]) -> str:
    """Return the first label key whose requirements contradict each other, or "" if all can be met."""
    by_key: dict[str, list[Requirement]] = {}
    for row in rows:
        by_key.setdefault(row.key, []).append(row)
    return next((key for key, asked in by_key.items() if not (_absent(asked) or _present(asked))), "")


def _absent(asked: Sequence[Requirement]) -> bool:
    """Return whether a missing label meets all requirements."""
    return all(row.operator in ("NotIn", "DoesNotExist") for row in asked)


def _present(asked: Sequence[Requirement]) -> bool:
    """Return whether some label value meets all requirements."""
    if any(row.operator == "DoesNotExist" for row in asked):
        return False
    listed = next((row.values for row in asked if row.operator == "In"), None)
    if listed is not None:
        return any(all(_admits(row, value) for row in asked) for value in listed)
    above = [whole_number(row.values[0]) or 0 for row in asked if row.operator == "Gt"]
    below = [whole_number(row.values[0]) or 0 for row in asked if row.operator == "Lt"]
    return not above or not below or min(below) - max(above) > 1


def _admits(row: Requirement, value: str) -> bool:
    if row.operator in ("In", "NotIn"):
        return (value in row.values) == (row.operator == "In")
    if row.operator == "Exists":
        return True
    number, bound = whole_number(value), whole_number(row.values[0]) or 0
    return number is not None and (number > bound if row.operator == "Gt" else number < bound)
