"""The kinds of client connections, and the interface that admits one once its address is known."""

from abc import abstractmethod

from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.clients.http2 import Http2Connection
from lb.proxy.sockets.tls import TlsTransport
from lb.proxy.tcp.client import TcpConnection, TcpServer

type NewClient = ClientConnection | TcpConnection
type AnyClient = ClientConnection | Http2Connection | TcpConnection


class AdmissionServer(TcpServer):
    """The worker's server, as seen by a `ProxyHeaderReader`."""

    @abstractmethod
    def admit(self, client: NewClient, address: str, *, is_proxy: bool) -> NewClient | TlsTransport | None:
        """
        Apply the limits that depend on the client's `address`, and update `client.rejection`.

        Return the next protocol, or None if the connection must be closed without a response.
        `is_proxy` marks a trusted proxy, which carries many clients and so has no per-client limit.
        """

    @abstractmethod
    def has_excess_rejections(self, client: NewClient, reserve: int = 0) -> bool:
        """
        Whether the client is over a limit, and too many such clients are waiting for a response.

        `reserve` is the number of further such clients to tolerate.
        """
