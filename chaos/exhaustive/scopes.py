from __future__ import annotations

from msgspec import Struct


class Scope(Struct, frozen=True, kw_only=True):
    """The bounds of one exploration.

    Attributes:
        begins_with: Moves that lead from an idle cluster in term 1 to the initial state.
        terms_max: The highest term.
        timeouts_max, beats_max: Maximum election timeouts and heartbeats.
        commands_max: Maximum commands per log, not counting no-ops.
        crashes_max, duplicates_max, losses_max: Maximum crashes, duplicated messages and lost messages.
        link_max: Maximum messages in flight per direction between two members. Further messages are lost.
        silence: Whether leader stickiness may expire before the member's own election timeout.
        hands_over: Whether leaders may transfer leadership.
    """

    terms_max: int
    begins_with: tuple[str, ...] = ()
    timeouts_max: int = 7
    beats_max: int = 0
    commands_max: int = 0
    crashes_max: int = 0
    duplicates_max: int = 0
    losses_max: int = 0
    link_max: int = 2
    silence: bool = True
    hands_over: bool = False


N1_LEADS = (
    "timeout n1",
    "deliver n1->n2 pre-vote request, term 2, log ends 1@1",
    "lose n1->n3 pre-vote request, term 2, log ends 1@1",
    "deliver n2->n1 pre-vote granted, term 2",
    "persist n1",
    "lose n1->n3 vote request, term 2, log ends 1@1",
    "deliver n1->n2 vote request, term 2, log ends 1@1",
    "persist n2",
    "deliver n2->n1 vote granted, term 2",
)
"""n1 was just elected in term 2. Its no-op is not on disk yet, and n3 has received nothing."""

FIGURE_8 = (
    *N1_LEADS,
    "persist n1",
    "lose n1->n2 append, term 2, after 1@1, commit 0: 2@2 no-op",
    "lose n1->n3 append, term 2, after 1@1, commit 0: 2@2 no-op",
    "timeout n3",
    "lose n3->n1 pre-vote request, term 2, log ends 1@1",
    "deliver n3->n2 pre-vote request, term 2, log ends 1@1",
    "deliver n2->n3 pre-vote rejected, term 2",
    "persist n3",
    "timeout n3",
    "lose n3->n1 pre-vote request, term 3, log ends 1@1",
    "deliver n3->n2 pre-vote request, term 3, log ends 1@1",
    "deliver n2->n3 pre-vote granted, term 3",
    "persist n3",
    "lose n3->n1 vote request, term 3, log ends 1@1",
    "deliver n3->n2 vote request, term 3, log ends 1@1",
    "persist n2",
    "deliver n2->n3 vote granted, term 3",
    "persist n3",
    "lose n3->n1 append, term 3, after 1@1, commit 0: 2@3 no-op",
    "lose n3->n2 append, term 3, after 1@1, commit 0: 2@3 no-op",
)
"""Figure 8 (b) with three members: n1 led term 2 and n3 leads term 3, each with its own entry 2."""

SCOPES = {
    "candidacy": Scope(terms_max=2, timeouts_max=1, crashes_max=1, duplicates_max=1, losses_max=1),
    "rivals": Scope(terms_max=2, timeouts_max=2, crashes_max=1, link_max=1, silence=False),
    "replication": Scope(
        begins_with=N1_LEADS, terms_max=2, timeouts_max=0, commands_max=1, crashes_max=1, duplicates_max=1
    ),
    "succession": Scope(begins_with=N1_LEADS, terms_max=3, timeouts_max=1, crashes_max=1, link_max=1),
    "succession-two-crashes": Scope(begins_with=N1_LEADS, terms_max=3, timeouts_max=1, crashes_max=2, link_max=1),
    "hand-over": Scope(begins_with=N1_LEADS, terms_max=3, timeouts_max=0, crashes_max=1, link_max=1, hands_over=True),
    "figure-8": Scope(begins_with=FIGURE_8, terms_max=4, timeouts_max=1, crashes_max=1, link_max=1, silence=False),
    "open": Scope(terms_max=3, beats_max=7, commands_max=2, crashes_max=2, duplicates_max=1, losses_max=1, link_max=4),
}
"""The named scopes. All but `open` can be explored completely."""

DEFAULT_SCOPE = "succession-two-crashes"
"""The default scope, which has more than a million states."""
