"""Describes a running daemon to operators: in the node's attributes, and in the status that foodctl shows.

Reads the core and changes nothing.
"""

from __future__ import annotations

from typing import Any

from food import __version__
from food.core.durable import Durable
from food.core.membership import admission_command
from food.core.messages import Member
from food.core.peers import Peer
from food.core.promotion_score import ISOLATED
from food.core.quota import Quota
from food.core.replica import Replica
from food.core.snapshot import Progress
from food.core.standstill import WRITES_WAIT
from food.core.state import growth
from food.core.state.imports import GIVING_UP
from food.core.state.machine import State
from food.daemon.failover import obstacles
from food.daemon.food_state import Part, line
from food.daemon.net.transport import Transport
from food.shared import memory
from food.shared.keys import DaemonKeys
from food.shared.marks import RESTORE_LEASES

ESTIMATE_AFTER_MS = 1_000  # of a snapshot; before that its speed says little


def summary(replica: Replica, now_ms: int) -> str:
    return line(condition(replica, now_ms))


def condition(replica: Replica, now_ms: int) -> list[Part]:
    """The core's parts of food-state."""
    divergence, leads = replica.divergence, replica.primary is not None
    parts = _state(replica, now_ms)
    if divergence.differing and not divergence.reason:  # else the state says it already
        parts.append(Part("differs", f"the state of {', '.join(sorted(divergence.differing))} differs"))
    if leads and replica.quota.reached:
        parts.append(Part("quota", "at its quota", ", "))
    if leads and replica.durable.state.importing:
        parts.append(Part("import", "import unfinished", ", "))
    if leads and any(lease in replica.durable.state.leases for lease in RESTORE_LEASES):
        parts.append(Part("restore", "restore unfinished: wait for foodctl restore, or run it again"))
    if replica.environment.no_space:
        parts.append(Part("space", "no space", ", "))
    return parts


def _state(replica: Replica, now_ms: int) -> list[Part]:
    epoch, primary = replica.durable.promise.number, replica.primary
    if replica.deposed:
        return [Part("role", f"failed in epoch {epoch}: {replica.failure or 'superseded'}")]
    role = Part("role", f"{replica.role}, epoch {epoch}")
    if primary is None:
        return [role, Part("role", replica.desired_score.why, ", "), Part("role", replica.environment.unpromoted)]
    if why := why_writes_wait(replica):
        return [role, Part("writes", why, ", ")]
    away, voters = _describe_away(replica, now_ms), replica.durable.voters
    if away and len(voters) == 1:
        first, away = f"ALONE ({', '.join(away)}): on one disk only", []
    else:
        first = f"{len(primary.in_sync(now_ms - replica.environment.isolation_ms))} of {len(voters)} in sync"
    departed = (_describe_departed(node) for node in departed_members(replica))
    renamed = (_describe_renamed(replica, former, node) for former, node in renamed_members(replica).items())
    return [role, Part("members", first, ", "), *(Part("members", text) for text in (*away, *departed, *renamed))]


def why_writes_wait(replica: Replica) -> str:
    """Of a primary. If members are silent, the reason for its score knows the remedy."""
    standstill, why = replica.standstill, replica.desired_score.why
    return why if not standstill.explains and why.startswith((ISOLATED, WRITES_WAIT)) else standstill.why


def _why(replica: Replica) -> str:
    """The reason for this node's score, and why it is not promoted if it should be."""
    waits = f"being promoted: {replica.candidate.missing()}" if replica.candidate else ""
    return "; ".join(filter(None, [replica.desired_score.why, waits, replica.environment.unpromoted]))


def departed_members(replica: Replica) -> list[str]:
    """Nodes that left Corosync's list. They still vote until an operator removes them."""
    renamed = renamed_members(replica)
    return [member.node for member in _unlisted(replica) if member.node not in renamed]


def renamed_members(replica: Replica) -> dict[str, str]:
    """The present name of each member whose node was renamed, by its name in the member list. Its store still votes."""
    present = {store: peer.member.node for store, peer in replica.peers.known.items()}
    present[replica.durable.store] = replica.durable.member.node
    return {m.node: present[m.store] for m in _unlisted(replica) if present.get(m.store) in replica.durable.nodes}


def _unlisted(replica: Replica) -> list[Member]:
    """Members whose names are not in Corosync's list."""
    members = replica.durable.log.members
    return [member for member in members.members if member.node not in replica.durable.nodes] if members else []


def away_nodes(replica: Replica) -> tuple[str, ...]:
    """Nodes that the member list was changed without. Each becomes a member again by itself when it returns."""
    members = replica.durable.log.members
    return members.away if members else ()


def _describe_away(replica: Replica, now_ms: int) -> list[str]:
    texts = []
    for node in away_nodes(replica):
        peer = next((peer for peer in replica.peers.known.values() if peer.member.node == node), None)
        if node not in replica.durable.nodes:
            texts.append(f"{node} left Corosync: foodctl member remove {node}")
        elif peer and now_ms - peer.asked_ms <= replica.environment.isolation_ms:
            texts.append(f"{node} catching up")
        else:
            texts.append(f"{node} {(replica.pair.how_ended(peer) if peer else '') or 'away'}")
    return texts


def _describe_departed(node: str) -> str:
    return f"{node} left Corosync, still counts: foodctl member remove {node}"


def _describe_renamed(replica: Replica, former: str, node: str) -> str:
    first = "move the role away, " if replica.primary and node == replica.durable.member.node else ""
    return f"{node} is listed as {former}: {first}foodctl member remove {former}, then foodctl member add {node}"


def store_text(durable: Durable, condition: str = "") -> str:
    """Names this process in Pacemaker. One of two members reads it of the other one: `read_process` in
    food/guardian/keepers/look.py.

    `condition` is "external" for a process that was started outside Pacemaker, which a stop does not end, or "ended".
    """
    return f"{durable.store}, start {durable.starts}" + (f", {condition}" if condition else "")


def keys_text(keys: DaemonKeys | None) -> str:
    """Which keys protect this node's tcp ports."""
    return f"keys {keys.name} from {keys.source}" if keys else "PLAINTEXT, anyone can read and write"


def report(replica: Replica, transport: Transport, now_ms: int) -> dict[str, Any]:
    """The answer to a client's request "i": this node, the primary if it is known, and every member."""
    durable = replica.durable
    members = durable.log.members
    return {
        "node": durable.member.node,
        "cluster": members.cluster if members else None,
        "role": replica.role,
        "epoch": list(durable.promise),
        "primary": _primary(replica, transport),
        "commit": durable.commit,
        "last": durable.log.last.index,
        "applied": durable.state.applied,
        "revision": durable.state.revision,
        "keys": len(durable.state.rows),
        "sessions": len(durable.state.sessions),
        "size": growth.size(durable.state),
        "quota": _quota(replica.quota),
        "members": [_member(replica, transport, member, now_ms) for member in _nodes(replica)],
        "failover": obstacles(replica, now_ms),
        **_import(durable.state),
        "self": {
            "version": __version__,
            "store": durable.store,
            "starts": durable.starts,
            "score": replica.desired_score.score,
            "why": _why(replica),
            "unpromoted": replica.environment.unpromoted or None,
            "no_space": replica.environment.no_space or None,
            "memory": {"resident": memory.use().resident, "limit": durable.budget.memory},
            "state_hash": f"{durable.state.hash:016x}",
            "votes": not replica.divergence.reason,
            "member_list": members.number if members else 0,
            "member_list_pending": durable.members_pending,
            "keys": keys_text(transport.keys),
            "refused": dict(transport.authenticator.lately),
        },
    }


def _import(state: State) -> dict[str, Any]:
    if not state.importing:
        return {}
    announced = state.imported
    return {"import": {"keys": len(state.rows), "announced": announced.keys, "giving_up": announced.phase == GIVING_UP}}


def _quota(quota: Quota) -> dict[str, Any]:
    limit = quota.limit
    return {"bytes": limit.bytes, "reason": limit.reason, "remedy": limit.remedy, "full": quota.full}


def _primary(replica: Replica, transport: Transport) -> dict[str, Any] | None:
    if replica.role == "primary":
        return {"node": replica.durable.member.node, "endpoint": transport.endpoint}
    if replica.backup:
        node = replica.backup.primary.node
        return {"node": node, "endpoint": transport.client_endpoint(node)}
    return None


def _nodes(replica: Replica) -> list[Member]:
    """The voters and learners, then the other nodes of Corosync's list, and those that are away (no store)."""
    durable = replica.durable
    known = list(durable.log.members.members) if durable.log.members else [durable.member]
    others = (peer.member for peer in replica.peers.known.values() if peer.member.node in durable.nodes)
    known += [member for member in others if member not in known]
    if durable.member not in known:
        known.append(durable.member)
    names = {member.node for member in known}
    others_of_list = dict.fromkeys((*durable.nodes, *away_nodes(replica)))
    return sorted(known) + [Member(node, "") for node in others_of_list if node not in names]


def _member(replica: Replica, transport: Transport, member: Member, now_ms: int) -> dict[str, Any]:
    durable = replica.durable
    members = durable.log.members
    voting = members is not None and member in members.members  # by node and store: the node may have been renamed
    row: dict[str, Any] = {"node": member.node, "store": member.store, "voting": voting, "answers": False}
    row["away"] = not voting and member.node in away_nodes(replica)
    row["differs"] = _differs(replica, member)
    row["endpoint"] = transport.client_endpoint(member.node)
    row["troubles"] = ()  # of a node that is silent, they would be old
    peer = replica.peers.known.get(member.store)
    if member.store == durable.store:
        row |= _this_node(replica, transport, now_ms)
    elif peer:
        row |= _other_node(replica, peer, now_ms)
    else:
        row |= dict.fromkeys(("role", "epoch", "last", "lag", "score", "since_s"))
        row["state"] = "never answered this process"
    renamed = renamed_members(replica)
    former = next((old for old, new in renamed.items() if new == member.node), None)
    row["renamed_to"] = renamed.get(member.node) if voting else None
    if former and not voting:  # the store has a second row, under the name by which it votes
        row["state"] = f"{row['state']}; {_describe_renamed(replica, former, member.node)}"
    elif voting and member.node in departed_members(replica):
        row["state"] = f"{row['state']}; {_describe_departed(member.node)}"
    elif row["away"] and member.node not in durable.nodes:
        row["state"] = f"away, left Corosync: foodctl member remove {member.node}"
    elif row["away"]:
        row["state"] = f"away, {row['state']}: a member again once it has caught up"
    elif peer and durable.log.members and not voting:
        row["state"] = f"learner, {row['state']}: {admission_command(durable.log.members, member.node)}"
    return row


def _this_node(replica: Replica, transport: Transport, now_ms: int) -> dict[str, Any]:
    durable, backup = replica.durable, replica.backup
    return {
        "answers": True,
        "endpoint": transport.endpoint,
        "role": replica.role,
        "epoch": durable.promise.number,
        "last": durable.log.last.index,
        "lag": backup.behind if backup else 0,
        "state": _with_snapshot(replica.desired_score.why, backup.received_keys if backup else None, now_ms),
        "score": replica.desired_score.score,
        "since_s": (now_ms - replica.role_since_ms) // 1000,
        "troubles": replica.environment.troubles,
    }


def _other_node(replica: Replica, peer: Peer, now_ms: int) -> dict[str, Any]:
    answer = peer.answer
    age_ms = now_ms - peer.asked_ms
    sent_keys = replica.donor.sent_keys(peer.member.store)
    # Fetches do not count for this age: the last answer may be from before the node restarted.
    recent = age_ms <= replica.environment.isolation_ms
    in_sync = answer.matched and recent and not sent_keys
    if (fetched_ms := replica.donor.fetched_ms(peer.member.store)) is not None:
        age_ms = min(age_ms, now_ms - fetched_ms)  # on a slow link, our questions wait behind the pieces
    lag = max(0, replica.durable.log.last.index - answer.last.index)
    if replica.primary:  # since that answer, thousands of writes may have been acknowledged
        lag = min(lag, replica.primary.behind(peer.member.store))
    state = _with_snapshot("in sync" if in_sync else "catching up", sent_keys, now_ms)
    if differs := _differs(replica, peer.member):
        state = f"the state differs at entry {differs['entry']}: {differs['there']}, here {differs['here']}"
    on_disk = {"epoch": answer.promise.number, "last": answer.last.index, "lag": lag}
    answers = age_ms <= replica.environment.isolation_ms
    if not answers:
        state = ", ".join(filter(None, [f"no answer for {age_ms // 1000} s", replica.pair.how_ended(peer)]))
    if not recent:  # its process may have ended, and its role and score with it
        return {"answers": answers, "role": None, **on_disk, "state": state, "score": None, "since_s": None}
    return {
        "answers": True,
        "role": answer.role,
        **on_disk,
        "state": state,
        "score": answer.score,
        "since_s": answer.role_age_ms // 1000,
        "troubles": answer.troubles,
    }


def _differs(replica: Replica, member: Member) -> dict[str, Any] | None:
    """The entry at which another node's state has a different hash."""
    found = replica.divergence.differing.get(member.node)
    return {"entry": found.index, "here": f"{found.here:016x}", "there": f"{found.there:016x}"} if found else None


def _with_snapshot(state: str, progress: Progress | None, now_ms: int) -> str:
    if not progress:
        return state
    keys, total, began_ms = progress
    text = f"{state}: snapshot, {keys:,} of {total:,} keys ({100 * keys // max(1, total)} %)"
    if not keys or now_ms - began_ms < ESTIMATE_AFTER_MS:
        return text
    left_s = (now_ms - began_ms) * (total - keys) // keys // 1000 + 1
    return f"{text}, about {f'{left_s} s' if left_s < 120 else f'{left_s // 60} min'} left"
