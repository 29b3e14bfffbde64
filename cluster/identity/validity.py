"""Explain why a certificate is not valid now. Clients need this without the rest of `certificates`."""

from __future__ import annotations

import time
from datetime import UTC, datetime

from cryptography import x509

CA_WARNING_S = 90 * 86_400
"""How long before its expiry the CA is reported."""
RENEW_CA_HINT = "renew the CA: see `skerry tls renew-ca --help`"


def validity_problem(certificate: x509.Certificate) -> str:
    """Return why a certificate is not valid by this machine's clock, as a predicate such as "expired on ...", or ""."""
    now_s = time.time()
    clock = f"this machine's clock says {datetime.fromtimestamp(now_s, UTC):%F %T} UTC"
    if now_s < certificate.not_valid_before_utc.timestamp():
        return f"is not valid before {certificate.not_valid_before_utc:%F %T} UTC ({clock})"
    if now_s >= certificate.not_valid_after_utc.timestamp():
        return f"expired on {certificate.not_valid_after_utc:%F %T} UTC ({clock})"
    return ""
