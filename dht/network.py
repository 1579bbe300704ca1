"""An interface for UDP and TCP sockets, and its implementation with trio.

The DHT and the transport between peers open their sockets only through `Network`, so tests can
substitute an in-memory network (`simulations.doubles.network`).

- A peer uses the same port number for TCP and UDP. If the caller asks for port 0, we therefore
  choose a port that is free for both protocols.
- A datagram that cannot be sent is treated as lost, without an error. A stream that cannot be
  opened raises `OSError`.
- A socket that is bound to "::" serves IPv4 as well, or only IPv4 if the system lacks IPv6. Callers
  always see IPv4 addresses in their usual form, and never as "::ffff:10.0.0.5".
"""

from __future__ import annotations

import abc
import contextlib
import errno
import functools
import socket as stdlib_socket
from collections import deque
from typing import Protocol

import trio
from trio import socket
from trio.abc import HalfCloseableStream

from dht import interfaces
from dht.address import Address as Address

RECEIVE_BUFFER_BYTES = 2_048
"""The size of the buffer for one datagram. Every valid datagram is smaller. A datagram that doesn't
fit is truncated and then rejected.
"""
SOCKET_BUFFER_BYTES = 1 << 20
"""The size of the kernel's UDP buffers, which must hold a burst of replies while the peer is
busy.
"""
RECEIVED_AT_ONCE_MAX = 32
"""The maximum number of datagrams that are read in one turn of the event loop. Batching matters
during a flood, because a turn of the loop costs more than dropping a datagram.
"""
IPV4_IN_IPV6 = "::ffff:"
"""The prefix with which an IPv6 socket writes an IPv4 address."""
LISTEN_BACKLOG = 256
PORT_TRIES_MAX = 64
"""The maximum number of attempts to find a port number that is free for both TCP and UDP."""


class DatagramSocket(Protocol):
    """An unconnected datagram socket."""

    @property
    def address(self) -> Address: ...

    async def send_to(self, data: bytes, address: Address) -> None:
        """Send a datagram. A failure counts as a lost datagram and never raises `OSError`."""

    async def receive_from(self) -> tuple[bytes, Address]:
        """Return the next datagram and its sender's address. Raises `trio.ClosedResourceError`."""

    def close(self) -> None: ...


class Listener(Protocol):
    """A listening stream socket."""

    @property
    def address(self) -> Address: ...

    async def accept(self) -> tuple[HalfCloseableStream, Address]:
        """Return the next connection and its remote address.

        Raises `trio.ClosedResourceError` if the listener is closed.
        """

    async def aclose(self) -> None: ...


class Network(abc.ABC):
    """A factory for sockets."""

    @abc.abstractmethod
    async def open_datagram(self, address: Address) -> DatagramSocket:
        """Bind a datagram socket. Raises `OSError` (EADDRINUSE if the port is taken)."""

    @abc.abstractmethod
    async def listen_stream(self, address: Address) -> Listener:
        """Bind and listen. Raises `OSError` (EADDRINUSE when the port is taken)."""

    @abc.abstractmethod
    async def open_stream(self, address: Address) -> HalfCloseableStream:
        """Connect to `address`. Raises `OSError`. The caller must set its own timeout."""

    async def open_stream_from(self, port: int, address: Address) -> HalfCloseableStream:
        """Connect to `address` from the local `port`, which several such connections may share.

        Port 0 picks a free port, which `local_address` then reveals. If two machines connect to
        each other's ports at the same time, they get one connection although neither listens. This
        is TCP's simultaneous open. Raises `OSError`.
        """
        raise OSError(errno.EOPNOTSUPP, "this network cannot choose a connection's local port")

    def own_hosts(self) -> list[str]:
        """Return this machine's IP addresses that other machines might reach, best first."""
        return []

    def is_bridge(self, host: str) -> bool:
        """Return whether one of `own_hosts` probably leads only to this machine's containers."""
        return False

    def is_near(self, host: str) -> bool:
        """Return whether `host` is on this machine or in one of its own subnets."""
        return True


@functools.singledispatch
def local_address(stream: HalfCloseableStream) -> Address:
    """Return the address of this end of `stream`, or ("", 0) if it has none.

    Each implementation of `Network` registers its own type of stream.
    """
    return "", 0


@local_address.register
def _local_address_of_socket(stream: trio.SocketStream) -> Address:
    try:
        return _address(stream.socket.getsockname())
    except OSError:
        return "", 0


class RealDatagramSocket:
    """A UDP socket."""

    def __init__(self, sock: socket.SocketType) -> None:
        self._socket = sock
        self.address: Address = _address(sock.getsockname())
        self._received: deque[tuple[bytes, tuple[object, ...]]] = deque()

    async def send_to(self, data: bytes, address: Address) -> None:
        host, port = address
        if self._socket.family == socket.AF_INET6 and host.replace(".", "").isdigit():
            host = IPV4_IN_IPV6 + host
        try:
            await self._socket.sendto(data, (host, port))
        except (OSError, ValueError, OverflowError, UnicodeError) as error:
            # Unless the socket is closed, the address is unreachable, unresolvable or invalid.
            # The datagram then counts as lost.
            if isinstance(error, OSError) and error.errno == errno.EBADF:
                raise trio.ClosedResourceError from None

    async def receive_from(self) -> tuple[bytes, Address]:
        while not self._received:
            try:
                self._received.append(await self._socket.recvfrom(RECEIVE_BUFFER_BYTES))
            except OSError as error:
                if error.errno == errno.EBADF:
                    raise trio.ClosedResourceError from None
                # This is an ICMP error for a datagram that we sent earlier. It can be ignored,
                # because the code that sent the datagram will notice the missing reply.
                continue
            with contextlib.suppress(OSError):
                self._receive_waiting()
        data, sender = self._received.popleft()
        return data, _address(sender)

    def _receive_waiting(self) -> None:
        """Read the datagrams that have already arrived. Raises OSError when none is left.

        trio's sockets have no non-blocking receive method, so this uses a duplicate of the socket.
        """
        if (fd := self._socket.fileno()) >= 0:
            with stdlib_socket.fromfd(fd, self._socket.family, self._socket.type) as plain:
                while len(self._received) < RECEIVED_AT_ONCE_MAX:
                    self._received.append(
                        plain.recvfrom(RECEIVE_BUFFER_BYTES, stdlib_socket.MSG_DONTWAIT)
                    )

    def close(self) -> None:
        self._socket.close()


class RealListener:
    """A listening TCP socket."""

    def __init__(self, sock: socket.SocketType) -> None:
        self._listener = trio.SocketListener(sock)
        self.address: Address = _address(sock.getsockname())

    async def accept(self) -> tuple[HalfCloseableStream, Address]:
        while True:
            stream = await self._listener.accept()
            try:
                peer = _address(stream.socket.getpeername())
            except OSError:  # The client has already disconnected.
                await trio.aclose_forcefully(stream)
                continue
            return stream, peer

    async def aclose(self) -> None:
        await self._listener.aclose()


class RealNetwork(Network):
    """The operating system's UDP and TCP sockets."""

    async def open_datagram(self, address: Address) -> RealDatagramSocket:
        sock = await _bind(address, socket.SOCK_DGRAM, socket.SOCK_STREAM)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
        return RealDatagramSocket(sock)

    async def listen_stream(self, address: Address) -> RealListener:
        sock = await _bind(address, socket.SOCK_STREAM, socket.SOCK_DGRAM)
        try:
            # Two sockets with SO_REUSEADDR can bind one port. The second to listen fails here.
            sock.listen(LISTEN_BACKLOG)
        except OSError:
            sock.close()
            raise
        return RealListener(sock)

    async def open_stream(self, address: Address) -> trio.SocketStream:
        return await trio.open_tcp_stream(*address)  # trio sets TCP_NODELAY itself.

    async def open_stream_from(self, port: int, address: Address) -> trio.SocketStream:
        family, *_, name = (await socket.getaddrinfo(*address, type=socket.SOCK_STREAM))[0]
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):
                sock.setsockopt(socket.SOL_SOCKET, option, 1)
            await sock.bind(("::" if family == socket.AF_INET6 else "0.0.0.0", port))
            await sock.connect(name)
            return trio.SocketStream(sock)
        except BaseException:
            sock.close()
            raise

    def own_hosts(self) -> list[str]:
        return interfaces.own_hosts()

    def is_bridge(self, host: str) -> bool:
        return interfaces.is_bridge(host)

    def is_near(self, host: str) -> bool:
        return interfaces.is_near(host)


def _address(name: tuple[object, ...]) -> Address:
    """Convert a socket's (host, port), or IPv6's (host, port, flow info, interface number)."""
    host = str(name[0])
    # A link-local IPv6 address can be answered only together with the number of its interface.
    if name[3:] and name[3] and "%" not in host:
        host = f"{host}%{name[3]}"
    return host.removeprefix(IPV4_IN_IPV6) if "." in host else host, int(str(name[1]))


async def _bind(address: Address, kind: int, other_kind: int) -> socket.SocketType:
    """Return a bound socket of type `kind`. For port 0, pick a port also free for `other_kind`."""
    host, port = address
    if host == "::" and not interfaces.can_bind_ipv6(host):
        host = "0.0.0.0"
    address_infos = await socket.getaddrinfo(host, port, type=kind, flags=socket.AI_PASSIVE)
    family = address_infos[0][0]
    sockaddr = address_infos[0][4]
    for _ in range(PORT_TRIES_MAX):
        sock = socket.socket(family, kind)
        try:
            if host == "::":
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            if kind == socket.SOCK_STREAM:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            await sock.bind(sockaddr)
            if port != 0 or _is_free(family, other_kind, sock.getsockname()):
                return sock
        except BaseException:
            sock.close()
            raise
        sock.close()
    raise OSError(errno.EADDRINUSE, f"no port of {host} is free for both TCP and UDP")


def _is_free(family: int, kind: int, name: tuple[object, ...]) -> bool:
    with stdlib_socket.socket(family, kind) as probe:
        try:
            probe.bind(name)
        except OSError:
            return False
        return True
