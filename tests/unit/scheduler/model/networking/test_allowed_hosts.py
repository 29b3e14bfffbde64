from __future__ import annotations

import pytest

from scheduler.model.networking.allowed_hosts import AllowedHosts, Origin

SERVICE = "http://web.default.svc.cluster.local:8080"
HOSTS = AllowedHosts(
    ["API.example.com", "https://*.example.org:8443/", "http://10.1.0.0/16:81", "http://db:81", SERVICE]
)
PUBLIC, VIRTUAL_IP = "93.184.216.34", "242.64.0.9"


@pytest.mark.parametrize(
    "origin", ["https://api.example.com:443", "https://a.b.example.org:8443", "http://10.1.2.3:81", SERVICE]
)
def test_listed_origin_is_allowed_and_by_default_none_is(origin):
    assert HOSTS.lists(Origin.parse(origin))
    assert not AllowedHosts([]).lists(Origin.parse(origin))


@pytest.mark.parametrize(
    "origin",
    [
        "http://api.example.com:443",
        "https://api.example.com:444",
        "https://x.api.example.com",
        "https://api.example.com.evil.test",
        "https://example.org:8443",
        "https://evilexample.org:8443",
        "http://10.2.0.1:81",
        "http://10.1.2.3",
        f"https://{PUBLIC}",
    ],
)
def test_other_scheme_host_or_port_is_not_listed(origin):
    assert not HOSTS.lists(Origin.parse(origin))


@pytest.mark.parametrize(
    "address",
    ["127.0.0.1", "0.0.0.0", "169.254.169.254", "10.1.2.3", "172.17.0.1", "192.168.1.1", "100.100.100.200", VIRTUAL_IP],
)
def test_https_name_may_lead_only_to_a_public_address(address):
    assert HOSTS.permits(Origin.parse("api.example.com"), PUBLIC)
    assert not HOSTS.permits(Origin.parse("api.example.com"), address)


@pytest.mark.parametrize(("origin", "address"), [("http://db:81", "10.1.2.3"), (SERVICE, VIRTUAL_IP)])
def test_http_name_may_lead_only_to_a_listed_address_and_a_service_to_a_virtual_ip(origin, address):
    answers = "10.1.2.3", "10.2.0.1", "127.0.0.1", VIRTUAL_IP, PUBLIC  # a node or a replica may have a public one
    assert [answer for answer in answers if HOSTS.permits(Origin.parse(origin), answer)] == [address]


@pytest.mark.parametrize(
    "entry",
    [
        *("*", "*.", "a.*.test", "ftp://a.test", "a.test/path", "user@a.test", "a.test:0", "a.test:65536", "a..test"),
        *("2130706433", "0x7f.1", "127.1", "0177.0.0.1", "[::1]", "[::ffff:127.0.0.1]", "10.0.0.1/8", "\u212a.test"),
        "http://a.test",
    ],
)
def test_invalid_or_unreachable_entry_is_refused_by_name(entry):
    with pytest.raises(ValueError, match=": ") as refusal:
        AllowedHosts(["http://10.0.0.1:81", entry])
    assert str(refusal.value).startswith(entry)
