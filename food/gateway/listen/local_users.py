"""etcd_local=group: which user is at the other end of a TCP connection on this machine, and whether it is admitted.

The kernel tells who made a socket (sock_diag(7), which `ss` uses), but not that process's groups. So these come from
the user database. Whoever cannot be identified is refused.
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
from struct import Struct

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
ESTABLISHED = 1  # TCP's state
ANY = 0xFFFF_FFFF  # state, and cookie
REPLY_BYTES_MAX = 8_192
REMEMBER_S = 2.0  # what the user database has said
USERS_MAX = 1_000  # remembered, or being looked up
THREADS = 4
UNKNOWN = "etcd_local=group, and the kernel does not tell whose connection this is"

_HEAD = Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence number, port
_REQUEST = Struct("=BBxxI36sIII")  # inet_diag_req_v2: family, protocol, states, ends, interface, cookie
_ENDS = Struct("!HH16s16s")  # the socket's own port, its peer's, and their addresses
_ANSWER = Struct("=xBxxHH44x12xII")  # inet_diag_msg: state, ports, uid, inode


def peer_uid(ours: socket.socket) -> int | None:
    """The uid of the socket at the other end; None if that is not certain."""
    try:
        uid = socket_uid(ours.family, ours.getpeername(), ours.getsockname())
        # The client may have sent a request and reset the connection, and another user's may have got its port since.
        # If our end is still established after the answer, no other connection has had these addresses and ports.
        return uid if ours.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == ESTABLISHED else None
    except OSError:
        return None


def socket_uid(family: int, source: tuple[str, int], target: tuple[str, int]) -> int | None:
    """Of the socket that is connected from `source` to `target`. Raises OSError."""
    found = _describe(family, source, target)
    if not found:
        return None
    state, own_port, peer_port, uid, inode = found
    # A closed socket lingers without an inode, and with the uid 0, which is root's. And if there is no such
    # connection, the kernel describes whatever listens on the source port.
    ports = socket.ntohs(own_port), socket.ntohs(peer_port)
    return uid if state == ESTABLISHED and inode and ports == (source[1], target[1]) else None


def _describe(family: int, source: tuple[str, int], target: tuple[str, int]) -> tuple[int, ...] | None:
    ends = _ENDS.pack(source[1], target[1], socket.inet_pton(family, source[0]), socket.inet_pton(family, target[0]))
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, ANY, ends, 0, ANY, ANY)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEAD.pack(_HEAD.size + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0) + request)
        answer, (sender, _) = kernel.recvfrom(REPLY_BYTES_MAX, socket.MSG_DONTWAIT)  # it has answered within `send`
    if sender != 0 or len(answer) < _HEAD.size + _ANSWER.size or _HEAD.unpack_from(answer)[1] != SOCK_DIAG_BY_FAMILY:
        return None
    return _ANSWER.unpack_from(answer, _HEAD.size)


def check_kernel() -> None:
    """Raises OSError if `peer_uid` cannot work here."""
    with socket.create_server(("127.0.0.1", 0)) as server, suppress(OSError):  # no firewall can hinder this trial
        if _describe(socket.AF_INET, server.getsockname(), ("0.0.0.0", 0)):
            return
    raise OSError("etcd_local=group, but the kernel does not tell who owns a socket: it needs the module tcp_diag")


def why_not(uid: int, gid: int) -> str:
    """Empty if the user is in the group. It may wait for a directory service."""
    name, group = str(uid), str(gid)
    with suppress(KeyError, OSError):
        group = grp.getgrgid(gid).gr_name
    with suppress(KeyError, OSError):
        user = pwd.getpwuid(uid)
        name = user.pw_name
        if gid in os.getgrouplist(name, user.pw_gid):
            return ""
    return f"etcd_local=group, and user {name} is not in the group {group}: usermod -aG {group} {name}"


class LocalUsers:
    """Admits root, the gateway's own user, and the members of its group: those who can open client.sock."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS)  # of its own: a slow directory must not hold up large answers
        self._asked: dict[int, tuple[asyncio.Future[str], float]] = {}  # by uid: the answer, and until when it holds

    def check_user(self, uid: int | None) -> str | asyncio.Future[str]:
        """Why the user is refused; empty if it is admitted."""
        if uid is None:
            return UNKNOWN
        if uid in (0, os.geteuid()):
            return ""
        now = time.monotonic()
        self._asked = {one: asked for one, asked in self._asked.items() if now < asked[1] or not asked[0].done()}
        if uid not in self._asked:
            if len(self._asked) >= USERS_MAX:
                return f"etcd_local=group, and more than {USERS_MAX} users connect at once: try again"
            answer = asyncio.get_running_loop().run_in_executor(self._threads, why_not, uid, os.getegid())
            self._asked[uid] = answer, now + REMEMBER_S
        answer = self._asked[uid][0]
        return answer.result() if answer.done() else answer
