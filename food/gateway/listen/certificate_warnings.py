"""Notice certificates of an operator's own CA that load well, but that will keep clients out."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from food.shared.net.addresses import parse_address
from food.shared.security import x509

CLIENTS_MAX = 100  # names with an expiring certificate that are remembered
NAME_CHARS_MAX = 64
REMEMBER_S = 25 * 3_600  # so that the warning about a nightly job lasts
# The same, once the name has used a good certificate. It is not 0, because several clients may share the name.
RENEWED_S = 120


@dataclass
class Sighting:
    expires_at: float
    seen_at: float
    is_renewed: bool = False


class CertificateWarnings:
    """The findings, of which `report` makes a line for the guardian. All times are Unix times."""

    def __init__(self) -> None:
        self._is_node_listed = True  # in its own certificate
        self._expiring: dict[str, Sighting] = {}  # by common name

    def on_own_certificate(self, der: bytes, names: Collection[str], addresses: Collection[str]) -> None:
        listed_names, listed_addresses = x509.alternative_names(der)
        has_address = any(parse_address(address) in listed_addresses for address in addresses)
        self._is_node_listed = has_address or any(_matches(pattern, names) for pattern in listed_names)

    def on_client(self, name: str, period: tuple[float, float], now: float) -> None:
        """Take note of a client that has just connected, or is still connected."""
        name = name[:NAME_CHARS_MAX]
        if now < x509.renewal_time(*period):
            if name in self._expiring:
                self._expiring[name].is_renewed = True
        elif name in self._expiring or len(self._expiring) < CLIENTS_MAX:
            self._expiring[name] = Sighting(period[1], now)

    def report(self, now: float) -> dict[str, dict[str, object]]:
        """Return the fields of each warning, by the code of its condition."""
        self._expiring = {
            name: one
            for name, one in self._expiring.items()
            if now < one.seen_at + (RENEWED_S if one.is_renewed else REMEMBER_S)
        }
        found: dict[str, dict[str, object]] = {}
        if not self._is_node_listed:
            found["certificate_lacks_node"] = {}
        if self._expiring:
            name = min(self._expiring, key=lambda name: self._expiring[name].expires_at)
            found["client_certificate_due"] = {
                "name": ascii(name),
                "date": x509.format_date(self._expiring[name].expires_at),
            }
        return found


def _matches(pattern: str, names: Iterable[str]) -> bool:
    """Return whether a certificate's DNS name may stand for one of these. The node need not know its own domain."""
    host, _, domain = pattern.lower().removesuffix(".").partition(".")
    for name in names:
        own_host, _, own_domain = name.partition(".")
        if host in (own_host, "*") and own_domain in (domain, ""):
            return True
    return False
