"""The packets between guardian and daemon: each is one JSON object, with some of these fields.

The guardian imports this only for mypy, because `typing` would slow its start. It checks what it gets all the same: the
daemon runs as another user.
"""

from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

Settings = Mapping[str, Any]  # by the names in food/guardian/parameters.py
AgentParameters = dict[str, str | None]  # as Pacemaker has given them, unchecked
Addresses = dict[str, str]  # by node: its links, separated by commas
Keys = dict[str, str] | None  # `DaemonKeys.packet`; None means plaintext
Process = tuple[str, int]  # a store, and the number of its start
Moment = tuple[int, int]  # the daemon's time, and its round


# --- To the guardian ---


class Report(TypedDict, total=False):
    beat: int
    role: str
    voters: list[str]  # the other members' nodes; with the next two
    needed: int  # how many of them could go on without this one
    away: list[str]
    had_store: bool
    reload: AgentParameters
    monitored: AgentParameters  # to be reloaded if they differ
    exiting: str  # the reason


class GuardianRequest(TypedDict, total=False):
    """What is to be done in Pacemaker. Each order is answered, with `done`."""

    score: int | None  # with the next two
    why: str
    if_replaceable: bool
    attributes: dict[str, str | None]  # with `will`; None deletes one
    will: dict[str, str]  # the attributes that are set once the daemon has ended
    look: str  # at this node; with `began`
    began: Moment
    survey: bool
    fail: str  # the reason
    adopt: AgentParameters
    release: bool


class ToGuardian(Report, GuardianRequest, total=False):
    order: int  # its number


# --- To the daemon ---


class Hello(TypedDict):
    settings: Settings
    node: str
    nodes: Addresses
    keys: Keys
    complaints: list[str]
    complaint_codes: NotRequired[list[str]]
    failures: NotRequired[int]
    had_store: NotRequired[bool]


class PeerCheck(TypedDict):
    """`PeerCheck` in food/core/proof.py says what each field means."""

    node: str
    process: Process | None
    ended: bool
    stopped: bool
    off: bool
    absent: bool
    fenced: list[int]
    fencing_failed: str
    fencing_disabled: bool
    operation: tuple[int, int] | None
    lost: bool
    joins: int | None
    left: bool
    maintenance: bool
    former: Process | None
    began: Moment | None


class ClusterStatus(TypedDict):
    """`ClusterStatus` in food/daemon/cluster_status.py says what each field means."""

    clone: str
    managed: bool
    busy: bool
    quorum: bool
    promoted: bool
    ban: str


class ToDaemon(TypedDict, total=False):
    hello: Hello  # the first packet
    done: int  # the number of an order; with `error`
    error: str | None
    look: PeerCheck | None  # None: one of Pacemaker's tools failed
    survey: ClusterStatus | None  # the same
    paused_s: float  # the machine stood still for so long
    settings: Settings
    keys: Keys
    nodes: Addresses
    adopted: str | None  # the resource that has the daemon now
    complaints: list[str]  # the texts of the guardian's conditions, for food-state
    complaint_codes: list[str]  # their codes, which a released guardian does not send
    unreported: str  # what Pacemaker lacks, so that food-state cannot show it
    expiries: Any  # of the gateway's certificates
    failures: int
