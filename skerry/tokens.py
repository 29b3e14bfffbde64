"""Derive the tokens of the dashboard, the chaos endpoints and the supervisors from a cluster's API token."""

from __future__ import annotations

import hmac


def sign(secret: str, text: str) -> str:
    """Return a signature of `text` that only a holder of `secret` can compute."""
    return hmac.new(secret.encode(), text.encode(errors="replace"), "sha256").hexdigest()[:48]


def matches(given: str, expected: str) -> bool:
    """Compare a credential in constant time."""
    return hmac.compare_digest(given.encode(errors="replace"), expected.encode())


def login_token(api_token: str) -> str:
    """Derive the dashboard's token. It survives restarts, and does not reveal the API token."""
    return sign(api_token, "skerry ui")


def login_url(base_url: str, api_token: str) -> str:
    """Return the URL that logs a browser in."""
    return f"{base_url.rstrip('/')}/?token={login_token(api_token)}"


def chaos_token(api_token: str) -> str:
    """Derive the chaos proxy's token. The proxy has no TLS, and must not learn the API token."""
    return sign(api_token, "chaos proxy")


def agent_chaos_token(chaos_token: str, node: str) -> str:
    """Derive the token of one agent's chaos endpoint, which is useless anywhere else."""
    return sign(chaos_token, f"agent {node}")


def supervisor_token(api_token: str, name: str) -> str:
    """Derive the token of one container's supervisor, which is useless anywhere else."""
    return sign(api_token, f"supervisor {name}")
