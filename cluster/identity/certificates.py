"""The certificate authority, and the key and certificate that one process keeps in its `security.tls_dir`.

Keys are ECDSA P-256, which browsers accept. Only replicas' certificates are valid for servers, so a node's key cannot
impersonate the API.
"""

from __future__ import annotations

import hashlib
import ipaddress
import os
import ssl
import time
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import structlog
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cluster.errors import BadRequest, ConfigError
from cluster.identity.principal import Principal, Role, parse_principal
from cluster.identity.tls import CA, CA_KEY, CERTIFICATE, KEY, link_client_context, server_context
from cluster.identity.validity import CA_WARNING_S, RENEW_CA_HINT, validity_problem
from cluster.runtime import linux_fds
from cluster.runtime.files import replace_file

CA_LIFETIME_S = 10 * 365 * 86_400
PINNED_LIFETIME_S = 2 * 86_400
BACKDATE_S = CA_LIFETIME_S
"""Certificates are valid from this long before they are issued.

A clock that was ahead then issues nothing that is invalid after its correction. That matters most for nodes, which need
a valid certificate to get the next one. A later start date would protect nothing: the key did not exist before.
"""
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
REFUSAL_LOG_INTERVAL_S = 5.0

log = structlog.get_logger("tls")


def write_secret(file: Path, text: str) -> None:
    """Replace `file` atomically and durably. It is readable only by the owner."""
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(file, text.encode(), 0o600, is_durable=True)


def fingerprint(certificate_pem: str) -> str:
    """Return the SHA-256 fingerprint of the first certificate in hex; raises ValueError."""
    return x509.load_pem_x509_certificate(certificate_pem.encode()).fingerprint(hashes.SHA256()).hex()


def first_certificate(pem: str) -> str:
    """Return only the first certificate of a PEM text; raises ValueError."""
    return x509.load_pem_x509_certificate(pem.encode()).public_bytes(Encoding.PEM).decode()


def issued_lifetime_s(starts_s: float, expires_s: float) -> float:
    """Return the lifetime with which a certificate was issued, given its validity period in Unix seconds."""
    period_s = expires_s - starts_s
    return period_s - BACKDATE_S if period_s > BACKDATE_S else period_s


def signing_request(directory: Path) -> str:
    """Return a certificate signing request for the key in `directory`, which is generated if it is missing."""
    if not (directory / KEY).exists():
        write_secret(directory / KEY, _key_pem(ec.generate_private_key(ec.SECP256R1())))
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return request.sign(_load_key(directory / KEY), hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def key_id(request_pem: str) -> str:
    """Return the SHA-256 of a signing request's public key in hex; raises BadRequest."""
    encoded = _requested_key(request_pem).public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).hexdigest()


def _requested_key(request_pem: str) -> ec.EllipticCurvePublicKey:
    try:
        request = x509.load_pem_x509_csr(request_pem.encode())
        key = request.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == "secp256r1" and request.is_signature_valid:
            return key
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        pass
    raise BadRequest("the certificate signing request is not valid", hint="send a signed request for a P-256 key")


def _key_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def _load_key(file: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = load_pem_private_key(file.read_bytes(), None)
    except (OSError, ValueError, TypeError) as error:
        raise _unusable(file, error) from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise _unusable(file, ValueError())
    return key


def _load_certificate(file: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(file.read_bytes())
    except (OSError, ValueError) as error:
        raise _unusable(file, error) from None


def _unusable(file: Path, error: Exception) -> ConfigError:
    why = error.strerror if isinstance(error, OSError) else "Skerry did not write it, or it is damaged"
    return ConfigError(
        f"{file} cannot be used: {why}", hint="use a directory from `skerry tls init`, or enrol with --join-token"
    )


def _subject(cluster: str, name: str) -> x509.Name:
    return x509.Name(
        [x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster), x509.NameAttribute(NameOID.COMMON_NAME, name)]
    )


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePublicKey, lifetime_s: float, *, is_ca: bool, now_s: float = 0.0
) -> x509.CertificateBuilder:
    now = datetime.fromtimestamp(now_s or time.time(), UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(seconds=BACKDATE_S))
        .not_valid_after(now + timedelta(seconds=lifetime_s))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _write_ca(directory: Path, subject: x509.Name, key: ec.EllipticCurvePrivateKey, lifetime_s: float) -> None:
    builder = _builder(subject, key.public_key(), lifetime_s, is_ca=True).issuer_name(subject)
    write_secret(directory / CA, builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode())
    (directory / CA).chmod(0o644)


class Authority:
    """A cluster's CA, loaded from `directory`. Raises ConfigError."""

    def __init__(self, directory: Path) -> None:
        self._certificate = _load_certificate(directory / CA)
        self._key = _load_key(directory / CA_KEY)
        if self._key.public_key() != self._certificate.public_key():
            raise ConfigError(f"{directory / CA_KEY} is not the key of {CA}", hint="copy both from the same cluster")
        self.pem = self._certificate.public_bytes(Encoding.PEM).decode()
        self.expires = self._certificate.not_valid_after_utc
        self.cluster = str(self._certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)[0].value)

    @classmethod
    def create(cls, directory: Path, cluster: str) -> Authority:
        """Generate a CA and save it in `directory`."""
        key = ec.generate_private_key(ec.SECP256R1())
        write_secret(directory / CA_KEY, _key_pem(key))
        _write_ca(directory, _subject(cluster, f"Skerry CA {os.urandom(4).hex()}"), key, CA_LIFETIME_S)
        return cls(directory)

    @classmethod
    def renew(cls, directory: Path, lifetime_s: float = CA_LIFETIME_S) -> Authority:
        """Replace the CA's certificate in `directory` with one that expires in `lifetime_s`.

        The key and the subject stay, so the old and the new certificate vouch for the same machines. They can
        therefore get the new one in any order.
        """
        old = cls(directory)
        _write_ca(directory, old._certificate.subject, old._key, lifetime_s)
        return cls(directory)

    def sign(
        self, request_pem: str, principal: Principal, hosts: Iterable[str], lifetime_s: float, now_s: float = 0.0
    ) -> str:
        """Issue a certificate in PEM. Only the public key is taken from the request.

        Args:
            hosts: Further DNS names and IP addresses under which clients reach a replica. Ignored for nodes.
            now_s: The Unix time of issue. The default is this machine's clock.

        Raises:
            BadRequest: The signing request is not valid.
        """
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(principal.uri)]
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if principal.role is Role.REPLICA:
            names += map(_host_name, dict.fromkeys((principal.name, *LOCAL_HOSTS, *hosts)))
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        subject = _subject(principal.cluster, f"{principal.role} {principal.name}")
        builder = (
            _builder(subject, _requested_key(request_pem), lifetime_s, is_ca=False, now_s=now_s)
            .issuer_name(self._certificate.subject)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()

    def provision(
        self, directory: Path, role: Role, name: str, lifetime_s: float, *, hosts: Iterable[str] = ()
    ) -> None:
        """Fill a process's `security.tls_dir` without a running cluster. A replica also gets the CA's key."""
        principal = Principal(self.cluster, role, name, (), time.time_ns() // 1_000_000)
        write_secret(directory / CA, self.pem)
        if role is Role.REPLICA:
            write_secret(directory / CA_KEY, _key_pem(self._key))
        write_secret(directory / CERTIFICATE, self.sign(signing_request(directory), principal, hosts, lifetime_s))


class Credentials:
    """A process's certificate and the TLS contexts that use it. Raises ConfigError if `directory` is unusable.

    Attributes:
        client: The context for outgoing links.
        links: The context of the link port.
        api: The context of the API port, which does not ask browsers for a certificate.
        authority: The CA, if this process has its key.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._ca = ca = _load_certificate(directory / CA)
        self.ca_pem = ca.public_bytes(Encoding.PEM).decode()
        self.ca_expires_s = ca.not_valid_after_utc.timestamp()
        self.authority = Authority(directory) if (directory / CA_KEY).exists() else None
        self._certificate = _load_certificate(directory / CERTIFICATE)
        uris = self._names().get_values_for_type(x509.UniformResourceIdentifier)
        self.principal = parse_principal(uris[0] if uris else "")
        self._logged_s: dict[str, float] = {}
        self.client = link_client_context(self.ca_pem, self.principal.cluster)
        self.links = server_context(self._log_refusal, self.ca_pem)
        self.api = server_context(self._log_refusal)
        self._load_contexts()

    @property
    def hosts(self) -> tuple[str, ...]:
        """The DNS names and IP addresses in the certificate."""
        return tuple(str(name.value) for name in self._names() if isinstance(name, x509.DNSName | x509.IPAddress))

    @property
    def expires_s(self) -> float:
        """When the certificate expires, in Unix seconds."""
        return self._certificate.not_valid_after_utc.timestamp()

    @property
    def renew_s(self) -> float:
        """When to renew the certificate, in Unix seconds: halfway through its lifetime."""
        return (
            self.expires_s - issued_lifetime_s(self._certificate.not_valid_before_utc.timestamp(), self.expires_s) / 2
        )

    @property
    def problem(self) -> str:
        """Why the certificate is not valid now, or "". See `validity_problem`."""
        return validity_problem(self._certificate)

    @property
    def ca_problem(self) -> str:
        """Why the CA is not valid now, or "". No renewal helps then."""
        return validity_problem(self._ca)

    @property
    def ca_warning(self) -> str:
        """A sentence that says that the CA expires soon, or ""."""
        if not 0 < self.ca_expires_s - time.time() < CA_WARNING_S:
            return ""
        return f"the CA of {self.principal.name} expires on {self._ca.not_valid_after_utc:%F %T} UTC; {RENEW_CA_HINT}"

    @property
    def expiry_hint(self) -> str:
        """How a machine without the CA's key gets a certificate once its own is not valid."""
        hint = "if the clock is right, start with a new --join-token; the machine keeps its name"
        if self.principal.role is Role.REPLICA:
            return f"{hint}. Without a quorum, copy {CA_KEY} into {self.directory} instead"
        return hint

    def require(self, cluster: str, role: Role, name: str) -> None:
        """Raise ConfigError unless the certificate is for this process, and is valid or can be renewed locally."""
        own = self.principal
        if (own.cluster, own.role, own.name) != (cluster, role, name):
            raise ConfigError(
                f"{self.directory / CERTIFICATE} is for {own.role} {own.name} of cluster {own.cluster}, "
                f"but this is {role} {name} of cluster {cluster}",
                hint="check security.tls_dir, cluster.name and the ID",
            )
        if self.problem and self.authority is None:
            raise ConfigError(f"{self.directory / CERTIFICATE} {self.problem}", hint=self.expiry_hint)

    def install(self, certificate_pem: str) -> None:
        """Save a renewed certificate and use it for new connections. Open connections are not affected.

        Raises:
            ValueError: It is not a certificate for this process's key, or is not valid now.
            OSError: It cannot be saved.
        """
        certificate = x509.load_pem_x509_certificate(certificate_pem.encode())
        if certificate.public_key() != self._certificate.public_key():
            raise ValueError("the certificate is for another key")
        if problem := validity_problem(certificate):
            raise ValueError(f"the new certificate {problem}, so this clock or the issuer's is wrong")
        write_secret(self.directory / CERTIFICATE, certificate_pem)
        self._certificate = certificate
        self._load_contexts()

    def _names(self) -> x509.SubjectAlternativeName:
        try:
            return self._certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        except x509.ExtensionNotFound as error:
            raise _unusable(self.directory / CERTIFICATE, error) from None

    def _load_contexts(self) -> None:
        try:
            for context in (self.client, self.links, self.api):
                context.load_cert_chain(self.directory / CERTIFICATE, self.directory / KEY)
        except OSError as error:
            cause = ValueError() if isinstance(error, ssl.SSLError) else error
            raise _unusable(self.directory / KEY, cause) from None

    def _log_refusal(self, why: str) -> None:
        now_s = time.monotonic()
        if now_s >= self._logged_s.get(why, 0.0):
            self._logged_s[why] = now_s + REFUSAL_LOG_INTERVAL_S
            log.warning("an incoming TLS handshake failed", code="bad-certificate", why=why)


class PinnedKey:
    """A key that exists only in memory. The peer trusts its `certificate` (DER) because it got that by a safe route."""

    def __init__(self) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        name = _subject("skerry", os.urandom(16).hex())
        builder = _builder(name, key.public_key(), PINNED_LIFETIME_S, is_ca=False).issuer_name(name)
        certificate = builder.sign(key, hashes.SHA256())
        self.certificate = certificate.public_bytes(Encoding.DER)
        self._pem = _key_pem(key).encode() + certificate.public_bytes(Encoding.PEM)

    def server_context(self, peer: bytes) -> ssl.SSLContext:
        """Return a context that accepts only the client with this certificate. Raises ssl.SSLError."""
        return self._context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), peer)

    def client_context(self, peer: bytes) -> ssl.SSLContext:
        """Return a context that accepts only the server with this certificate. Raises ssl.SSLError."""
        return self._context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), peer)

    def _context(self, context: ssl.SSLContext, peer: bytes) -> ssl.SSLContext:
        if not peer:
            raise ssl.SSLError("the peer has no certificate")
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=peer)
        with open(linux_fds.memfd_create("skerry-key"), "wb", buffering=0) as file:  # the ssl module reads only files
            file.write(self._pem)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
        return context
