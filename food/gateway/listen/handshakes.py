"""Explanations and remedies for failed TLS handshakes, for the log. The client usually sees only a disconnect."""

from __future__ import annotations

import ssl

TLS_AT_PLAIN_PORT = "the client uses TLS, but this address does not: use http://, or set etcd_local=certificate"
UNKNOWN_ISSUER = "the client certificate's issuer is not in etcd_ca: add the CA that signed it, not the root CA above"
OWN_ISSUER = (
    "the client certificate is self-signed, or has the same subject as its CA: issue one with a subject of its own"
)
NOT_TLS = "the client does not use TLS: use https://"
DISTRUSTS = "the client does not trust etcd_cert: give it the signing CA, and use an address that etcd_cert lists"
NO_CERTIFICATE = "the client sent no certificate: give it one that is signed by etcd_ca"
TOO_OLD = "the client offers only older versions of TLS: update it, or allow 1.2 with etcd_tls12=true"
BY_VERIFY_CODE = {  # X509_V_ERR_… of OpenSSL
    **dict.fromkeys((2, 7, 19, 20, 21), UNKNOWN_ISSUER),
    9: "the client certificate or a CA certificate is not valid yet: check the clocks",
    10: "the client certificate or a CA certificate has expired: renew it",
    18: OWN_ISSUER,
    26: "wrong client certificate purpose: issue one with extendedKeyUsage=clientAuth and keyUsage=digitalSignature",
    **dict.fromkeys(
        (66, 67, 68), "a key or digest in the client's chain is too weak: use RSA 2048 or ECDSA, and SHA-256"
    ),
}
BY_REASON = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": NO_CERTIFICATE,
    **dict.fromkeys(("HTTP_REQUEST", "WRONG_VERSION_NUMBER"), NOT_TLS),
    **dict.fromkeys(("UNSUPPORTED_PROTOCOL", "VERSION_TOO_LOW"), TOO_OLD),
    "NO_SHARED_CIPHER": "the client has no cipher in common with food: enable ECDHE with AES-GCM or ChaCha20",
    **dict.fromkeys(("TLSV1_ALERT_UNKNOWN_CA", "SSLV3_ALERT_BAD_CERTIFICATE"), DISTRUSTS),
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": DISTRUSTS,
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the client reports that etcd_cert has expired: renew it, or check the clocks",
}
NEW_CREDENTIALS = "make credentials with foodctl user credentials USER DIRECTORY"
WITH_AUTO = {  # what replaces a cause if there is no etcd_ca, but etcd_cert=auto
    UNKNOWN_ISSUER: f"the client certificate is not from this cluster's present secret: {NEW_CREDENTIALS}",
    NO_CERTIFICATE: f"the client sent no certificate: {NEW_CREDENTIALS}",
    DISTRUSTS: "the client does not trust this node: give it the ca.pem of current credentials, and use an address of"
    " the node, or one in client_addresses or etcd_hosts",
}


def describe_failure(error: OSError) -> str:
    """Return the cause of a failed TLS handshake and its remedy.

    Return "" if the client only disconnected or stayed silent, as port scans and health checks do.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        other = f"invalid client certificate ({error.verify_message}): check it with openssl verify -purpose sslclient"
        return BY_VERIFY_CODE.get(error.verify_code, other)
    reason = getattr(error, "reason", None)
    if not reason or isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return ""
    return BY_REASON.get(reason, f"OpenSSL reports {reason}: test the connection with openssl s_client")
