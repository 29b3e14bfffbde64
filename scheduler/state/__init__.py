"""The scheduler's replicated state machine. See DESIGN.md in this directory."""

from scheduler.state.fsm import FSM

__all__ = ["FSM"]
