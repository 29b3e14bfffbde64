"""Deploy a system with Skerry, and inject faults into it from pytest. See docs/guides/pytest.md."""

from pytest_skerry.command import SkerryError
from pytest_skerry.deploy import Skerry
from pytest_skerry.relay import Address
from pytest_skerry.system import System

__all__ = ["Address", "Skerry", "SkerryError", "System"]
