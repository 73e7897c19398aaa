"""Tests for the warnings about an operator's own certificates, and for what x509.py reads."""

import json
import random
import ssl
import subprocess
from contextlib import suppress

import pytest

from food.conditions.catalog import Code
from food.gateway.listen import certificate_warnings as module
from food.gateway.listen.certificate_warnings import CertificateWarnings
from food.gateway.reports import CERTIFICATES_PREFIX
from food.guardian.gateway_process import parse_certificate_warnings
from food.shared.security import x509
from food.shared.security.authority import Authority

DAY_S = x509.DAY_S
NOW = 1_000 * DAY_S
DUE, GOOD = (0, NOW + 2 * DAY_S), (NOW, NOW + 700 * DAY_S)


def certificate(*hosts):
    return x509.certificates(Authority(bytes(32), "food").issue_node(hosts).certificate)[0]


def conditions(warnings, now=NOW):
    return parse_certificate_warnings(CERTIFICATES_PREFIX + json.dumps(warnings.report(now)))


@pytest.mark.parametrize(
    ("host", "is_listed"),
    [
        *((host, True) for host in ("10.0.0.1", "fd00:0::1", "N1", "n1.example", "*.example", "vip.example")),
        *((host, False) for host in ("10.0.0.2", "other.example", "n2", "vip.other")),
    ],
)
def test_a_certificate_needs_one_of_the_nodes_names_or_addresses(host, is_listed):
    warnings = CertificateWarnings()
    warnings.on_own_certificate(certificate("elsewhere", host), {"n1", "vip.example"}, ["10.0.0.1", "fd00::1"])
    assert conditions(warnings) == ([] if is_listed else [Code.CERTIFICATE_LACKS_NODE()])


def test_the_warning_about_a_client_lasts_until_it_has_renewed_or_left():
    warnings = CertificateWarnings()
    warnings.on_client("short-lived", (NOW - DAY_S, NOW + DAY_S), NOW)
    assert not conditions(warnings)
    warnings.on_client("nightly", (0, NOW + 3 * DAY_S), NOW)
    warnings.on_client("billing", DUE, NOW)
    warnings.on_client("billing", GOOD, NOW)
    assert conditions(warnings) == [Code.CLIENT_CERTIFICATE_DUE(name="'billing'", date=x509.format_date(DUE[1]))]
    assert "nightly" in conditions(warnings, NOW + module.RENEWED_S)[0].text
    assert not conditions(warnings, NOW + module.REMEMBER_S)


def element(tag, *parts):
    content = b"".join(parts)
    return bytes([tag, 0x82]) + len(content).to_bytes(2) + content


def test_a_revocation_list_of_an_older_java_is_read():
    """Its algorithm has a NULL as parameters, which RFC 5758 forbids."""
    algorithm = element(0x30, bytes.fromhex("06082a8648ce3d040302 0500"))
    issuer = element(0x30, element(0x31, element(0x30, bytes.fromhex("0603550403"), element(0x0C, b"ca"))))
    time = element(0x17, b"250101000000Z")
    entries = element(0x30, element(0x30, element(2, b"\7"), time))
    signed = element(0x30, element(2, b"\1"), algorithm, issuer, time, time, entries)
    der = element(0x30, signed, algorithm, element(3, b"\0\1"))
    subprocess.run(["openssl", "crl", "-inform", "DER", "-noout"], input=der, check=True)
    assert x509.revoked_serials(der) == {7}


@pytest.mark.parametrize(
    ("tag", "text", "expected"),
    [
        (0x17, b"500101000000Z", "Jan 1 00:00:00 1950 GMT"),
        (0x17, b"4912312359Z", "Dec 31 23:59:00 2049 GMT"),
        (0x18, b"20500101013000.5+0130", "Jan 1 00:00:00 2050 GMT"),
        (0x18, b"99991231235959Z", "Dec 31 23:59:59 9999 GMT"),
    ],
)
def test_every_form_of_a_time_is_read(tag, text, expected):
    assert x509._unix_time(element(tag, text)) == ssl.cert_time_to_seconds(expected)


def test_a_damaged_certificate_raises_only_value_errors():
    der, rng = certificate("n1", "10.0.0.1"), random.Random(0)
    assert x509.alternative_names(der) == (["n1"], [bytes([10, 0, 0, 1])])
    for _ in range(1_000):
        damaged = bytearray(der)
        damaged[rng.randrange(len(der))] = rng.randrange(256)
        for read in (x509.parse_certificate, x509.validity_period, x509.alternative_names):
            with suppress(ValueError):
                read(bytes(damaged))
        with pytest.raises(ValueError, match="revocation list"):
            x509.revoked_serials(bytes(damaged))
