"""Identify and authorize the local user behind a TCP connection, for etcd_local=group and for `food dev`.

The kernel reports a socket's owner (sock_diag(7), as `ss` uses it), but not the groups of the process, so those come
from the user database. A client that cannot be identified is refused.
"""

from __future__ import annotations

import asyncio
import grp
import os
import pwd
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from struct import Struct

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
ESTABLISHED, FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT = 1, 4, 5, 8  # TCP's states
# A client may shut down its sending direction right after its request, and still wait for the response.
CLIENT_STATES, SERVER_STATES = (ESTABLISHED, FIN_WAIT1, FIN_WAIT2), (ESTABLISHED, CLOSE_WAIT)
ANY = 0xFFFF_FFFF  # state, and cookie
REPLY_BYTES_MAX = 8_192
REMEMBER_S = 2.0  # how long a user database lookup is cached
USERS_MAX = 1_000  # cached or pending lookups
THREADS = 4
UNKNOWN = "etcd_local=group, but the kernel cannot identify the owner of this connection"

_HEADER = Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence number, port
_REQUEST = Struct("=BBxxI36sIII")  # inet_diag_req_v2: family, protocol, states, ends, interface, cookie
_ENDS = Struct("!HH16s16s")  # the socket's own port, its peer's, and their addresses
_REPLY = Struct("=xBxxHH44x12xII")  # inet_diag_msg: state, ports, uid, inode


def peer_uid(ours: socket.socket) -> int | None:
    """Return the uid that owns the other end of a local TCP connection, or None if it is uncertain."""
    try:
        uid = socket_uid(ours.family, ours.getpeername(), ours.getsockname())
        # The client may have sent a request and reset the connection, and another user may have reused its port since.
        # If our end is still connected after the lookup, no other connection has had these addresses and ports.
        return uid if ours.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] in SERVER_STATES else None
    except OSError:
        return None


def socket_uid(family: int, source: tuple[str, int], target: tuple[str, int]) -> int | None:
    """Return the uid of the socket connected from `source` to `target`, or None. Raises OSError."""
    found = _describe(family, source, target)
    if not found:
        return None
    state, own_port, peer_port, uid, inode = found
    # A closed socket lingers without an inode, and with the uid 0, which is root's. And if there is no such
    # connection, the kernel describes whatever listens on the source port.
    ports = socket.ntohs(own_port), socket.ntohs(peer_port)
    return uid if state in CLIENT_STATES and inode and ports == (source[1], target[1]) else None


def _describe(family: int, source: tuple[str, int], target: tuple[str, int]) -> tuple[int, ...] | None:
    """Query sock_diag for a socket, and return its state, both ports, uid and inode, or None."""
    ends = _ENDS.pack(source[1], target[1], socket.inet_pton(family, source[0]), socket.inet_pton(family, target[0]))
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, ANY, ends, 0, ANY, ANY)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0) + request)
        result, (sender, _) = kernel.recvfrom(REPLY_BYTES_MAX, socket.MSG_DONTWAIT)  # the kernel replies during `send`
    if sender != 0 or len(result) < _HEADER.size + _REPLY.size or _HEADER.unpack_from(result)[1] != SOCK_DIAG_BY_FAMILY:
        return None
    return _REPLY.unpack_from(result, _HEADER.size)


def check_kernel() -> None:
    """Raise OSError if the kernel cannot report which user owns a TCP socket (sock_diag), as etcd_local=group needs."""
    with socket.create_server(("127.0.0.1", 0)) as server, suppress(OSError):  # a firewall cannot block this probe
        if _describe(socket.AF_INET, server.getsockname(), ("0.0.0.0", 0)):
            return
    raise OSError(
        "etcd_local=group, but the kernel cannot report socket owners: run `modprobe tcp_diag`, or choose another "
        "etcd_local"
    )


def check_group(uid: int, gid: int) -> str:
    """Return "" if user `uid` is in group `gid`, or else a refusal message. May block on a directory service."""
    name, group = str(uid), str(gid)
    with suppress(KeyError, OSError):
        group = grp.getgrgid(gid).gr_name
    with suppress(KeyError, OSError):
        user = pwd.getpwuid(uid)
        name = user.pw_name
        if gid in os.getgrouplist(name, user.pw_gid):
            return ""
    return f"etcd_local=group, and user {name} is not in the group {group}: usermod -aG {group} {name}"


def refuse_other_user(uid: int) -> str:
    """Return the refusal for a user who does not own this `food dev`. May block on a directory service."""
    name = str(uid)
    with suppress(KeyError, OSError):
        name = pwd.getpwuid(uid).pw_name
    return f"user {name} has not started this gateway: run the client as its user, or give `food dev` --etcd-local open"


class LocalUsers:
    """The access check for loopback clients. It admits the users who can open client.sock.

    These are root and the gateway's own user, and with `admits_group`, the members of the gateway's group.
    """

    def __init__(self, *, admits_group: bool) -> None:
        self._check = partial(check_group, gid=os.getegid()) if admits_group else refuse_other_user
        # A separate pool: a slow directory service must not delay large responses.
        self._threads = ThreadPoolExecutor(THREADS)
        self._lookups: dict[int, tuple[asyncio.Future[str], float]] = {}  # by uid: the result and its expiry

    def check_user(self, uid: int | None) -> str | asyncio.Future[str]:
        """Return "" if the local user `uid` may use the etcd port, or else the reason for refusing it.

        While the group lookup is still running, return a future of that string. An unknown user (None) is refused.
        """
        if uid is None:
            return UNKNOWN
        if uid in (0, os.geteuid()):
            return ""
        now = time.monotonic()
        self._lookups = {
            one: lookup for one, lookup in self._lookups.items() if now < lookup[1] or not lookup[0].done()
        }
        if uid not in self._lookups:
            if len(self._lookups) >= USERS_MAX:
                return f"etcd_local=group, and more than {USERS_MAX} local users are connecting at once: try again"
            result = asyncio.get_running_loop().run_in_executor(self._threads, self._check, uid)
            self._lookups[uid] = result, now + REMEMBER_S
        result = self._lookups[uid][0]
        return result.result() if result.done() else result
