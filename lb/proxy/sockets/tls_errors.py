"""The errors of a TLS connection, in terms meant for an operator."""

# Not compiled: its classes extend OSError, and only failing connections need it.

import ssl

from lb.net.tls import alert_name_from_error


class TlsError(OSError):
    """A failed TLS handshake. The message gives the reason in terms meant for an operator."""

    alert = ""  # the name of the peer's alert, if it sent one


class TlsAlertError(ConnectionResetError):
    """
    The peer sent a fatal alert after the handshake.

    In TLS 1.3, the client finishes its handshake before the server checks the client certificate,
    so this is also how a client learns that its certificate was rejected (RFC 8446 4.4.2.4).
    """

    def __init__(self, alert: str) -> None:
        super().__init__(f"the backend sent the TLS alert {alert}")
        self.alert = alert


def format_tls_error(error: Exception | None) -> str:
    """Describe a TLS error, without OpenSSL's source file and line number."""
    match error:
        case None:
            return "the connection was closed during the handshake"
        case ssl.SSLCertVerificationError():
            return f"certificate verification failed: {error.verify_message.rstrip('.')}"
        case ssl.SSLError(reason="WRONG_VERSION_NUMBER"):
            return "the peer does not use TLS; you may need http:// instead of https://"
        case ssl.SSLError() if alert := alert_name_from_error(error):
            return f"the peer sent the TLS alert {alert}"
        case ssl.SSLError():
            return f"TLS: {(error.reason or str(error)).replace('_', ' ').lower()}"
        case _:
            return f"during the handshake: {error}"
