"""Responses about applications, and about applying several objects together."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.applications import Member, MemberKind
from scheduler.model.responses.base import PageResponse, Response
from scheduler.model.responses.jobs import JobWriteResponse


class ApplicationSummary(Struct, frozen=True, kw_only=True):
    """An application, with the number of its members by kind. Those in namespaces beyond the token are left out."""

    application: str
    counts: dict[MemberKind, int]


class ApplicationList(PageResponse, frozen=True, kw_only=True):
    """Applications by name."""

    applications: list[ApplicationSummary]


class MemberStatus(Struct, frozen=True, kw_only=True):
    """A member of an application. Only jobs and volumes have a `state`."""

    member: Member
    state: str


class ApplicationResponse(PageResponse, frozen=True, kw_only=True):
    """An application and its members, by kind and name."""

    application: str
    members: list[MemberStatus]


class MemberChange(Struct, frozen=True, kw_only=True):
    """What a request did with one object.

    Attributes:
        outcome: `created`, `replaced`, `unchanged` or `removed`; `kept` if it is in use or in `keep`; `waiting` for a
            volume that only exiting allocations use; `orphaned` for a member that is neither in the request nor was to
            be removed.
        reason: Why it was kept or is waiting.
    """

    member: Member
    outcome: str
    reason: str = ""


class ApplyResponse(Response, frozen=True, kw_only=True):
    """The result of applying objects, or of removing an application's members.

    Attributes:
        application_index: The log index of the application's last change, or 0 if it does not exist.
        jobs: The responses for the submitted jobs. A dry run has none.
        warnings: About the routes, such as one to a missing service. Each job has its own.
    """

    application_index: int
    changes: list[MemberChange]
    jobs: list[JobWriteResponse]
    warnings: list[str]
