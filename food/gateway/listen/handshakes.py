"""Why a handshake of TLS has failed, and what helps. The client mostly sees no more than a closed connection."""

from __future__ import annotations

import ssl

TLS_AT_PLAIN_PORT = "it speaks TLS, and this address does not: use http://, or set etcd_local=certificate"
UNKNOWN_ISSUER = "its certificate's issuer is not in etcd_ca: add the authority that has signed it, not the root above"
OWN_ISSUER = (
    "its certificate is self-signed, or has the same subject as its authority: issue one with a subject of its own"
)
NOT_TLS = "it does not speak TLS: use https://"
DISTRUSTS = "it does not trust etcd_cert: give it the authority that has signed that, and use an address that it names"
TOO_OLD = "it offers only older versions of TLS: update it, or allow 1.2 with etcd_tls12=true"
BY_VERIFY_CODE = {  # X509_V_ERR_… of OpenSSL
    **dict.fromkeys((2, 7, 19, 20, 21), UNKNOWN_ISSUER),
    9: "its certificate, or an authority's, is not valid yet: check the clocks",
    10: "its certificate, or an authority's, has expired: renew it",
    18: OWN_ISSUER,
    26: "its certificate has another purpose: issue one with extendedKeyUsage=clientAuth and keyUsage=digitalSignature",
    **dict.fromkeys((66, 67, 68), "a key or digest in its chain is too weak: use RSA 2048 or ECDSA, and SHA-256"),
}
BY_REASON = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it has sent no certificate: give it one that is signed by etcd_ca",
    **dict.fromkeys(("HTTP_REQUEST", "WRONG_VERSION_NUMBER"), NOT_TLS),
    **dict.fromkeys(("UNSUPPORTED_PROTOCOL", "VERSION_TOO_LOW"), TOO_OLD),
    "NO_SHARED_CIPHER": "it has no cipher in common with food: allow it ECDHE with AES-GCM or ChaCha20",
    **dict.fromkeys(("TLSV1_ALERT_UNKNOWN_CA", "SSLV3_ALERT_BAD_CERTIFICATE"), DISTRUSTS),
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": DISTRUSTS,
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "it says that etcd_cert has expired: renew that, or check the clocks",
}


def describe_failure(error: OSError) -> str:
    """Empty if the client has only left or kept silent, as port scans and health checks do."""
    if isinstance(error, ssl.SSLCertVerificationError):
        other = f"its certificate is refused ({error.verify_message}): check it with openssl verify -purpose sslclient"
        return BY_VERIFY_CODE.get(error.verify_code, other)
    reason = getattr(error, "reason", None)
    if not reason or isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return ""
    return BY_REASON.get(reason, f"OpenSSL says {reason}: try it with openssl s_client")
