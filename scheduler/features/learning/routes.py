"""The endpoints that deploy a learned policy and set its mode. `GET /v1/scheduler` shows the policy."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster.http.server import Call, Route
from scheduler.api.common import Services
from scheduler.api.route_templates import write
from scheduler.model.commands import SetLearnedPolicy
from scheduler.model.features.learning import POLICY_FORMAT, LearnedPolicy, Mode, PolicyModel
from scheduler.model.responses.base import WriteResponse

_REJECTIONS = ("no-learned-policy", "no-such-pool", "shadow-first")


class PolicyFile(PolicyModel, frozen=True, kw_only=True):
    """The contents of the file that ``skerry policy train`` writes."""

    format: Annotated[int, Meta(ge=1, le=POLICY_FORMAT.number)] = 1


class DeployRequest(LearnedPolicy, frozen=True, kw_only=True):
    """A model, and where it runs."""

    model: PolicyFile


class PolicyModeRequest(Struct, forbid_unknown_fields=True):
    """Request to change the mode of the learned policy."""

    mode: Mode
    """`off` removes the policy."""


class PolicyHandlers:
    """Handlers for `/v1/scheduler/policy`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[Route]:
        """Declare the routes."""
        return [
            write(
                "/v1/scheduler/policy",
                self.deploy,
                "Run a learned policy in shadow mode.",
                body=DeployRequest,
                codes=_REJECTIONS,
                returns=WriteResponse,
            ),
            write(
                "/v1/scheduler/policy/mode",
                self.set_mode,
                "Set the learned policy's mode.",
                body=PolicyModeRequest,
                codes=_REJECTIONS,
                returns=WriteResponse,
            ),
        ]

    async def deploy(self, call: Call) -> WriteResponse:
        """Replace the learned policy. It starts in shadow mode."""
        request: DeployRequest = call.body
        # The log has a version of its own, so it gets the model without the file's format number.
        model = POLICY_FORMAT.decode(msgspec.json.encode(request.model), "the model")
        policy = LearnedPolicy(model=model, pool=request.pool, interval_seconds=request.interval_seconds)
        return WriteResponse(**await self._services.write(SetLearnedPolicy("shadow", policy)))

    async def set_mode(self, call: Call) -> WriteResponse:
        """Activate, deactivate or remove the learned policy."""
        return WriteResponse(**await self._services.write(SetLearnedPolicy(call.body.mode, None)))
