"""New, empty stores: as recovered from disk, and as a replica's state."""

from support.commands import FIRST_EPOCH

from food.core.environment import Environment
from food.core.memory_budget import LARGE
from food.core.raft.log import Log, pack_members, pack_version
from food.core.raft.messages import NO_EPOCH, Entry, Kind, Member, MemberList
from food.core.raft.replica_state import Recovered, ReplicaState
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import State

FIRST_MEMBER = Member("n1", FIRST_EPOCH.candidate)


def blank(member):
    """Return the recovered state of a newly created store."""
    return Recovered(member, 1, NO_EPOCH, Log(), 0, State(), {})


def blank_state(member=FIRST_MEMBER, nodes=1, budget=LARGE, isolation_ms=1_000, **environment):
    """Return the replica state of a new store, on one of the nodes n1 to n`nodes`."""
    names = tuple(f"n{number}" for number in range(1, nodes + 1))
    return ReplicaState(blank(member), "incarnation", Environment(names, isolation_ms, **environment), budget)


def sole_member_state(budget=LARGE, log_version=LOG_VERSION):
    """Return the replica state of the only member of the cluster "c", without keys."""
    local = blank_state(budget=budget)
    commit(local, Kind.MEMBERS, pack_members(MemberList(1, "c", (FIRST_MEMBER,))))
    commit(local, Kind.VERSION, pack_version(log_version))
    return local


def append(local, kind, data):
    """Append an entry of the first epoch to a replica state's log."""
    local.append([Entry(local.log.last.index + 1, FIRST_EPOCH, kind, data)])


def commit(local, kind, data):
    """Append and apply an entry in a new iteration, and return its result, or None if it is not a command."""
    append(local, kind, data)
    local.end_iteration()
    results = local.advance(local.log.last.index)
    return results[-1][1] if results else None
