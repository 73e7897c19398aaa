"""One member's two-node rules without a role or a peer, so that a test can set each of their inputs by itself."""

from support.blank import FIRST_MEMBER, append, blank_state, commit
from unit.core.messages import poll_reply

from food.core.raft.log import pack_members
from food.core.raft.messages import Goodbye, Kind, Member, MemberList, Poll
from food.core.raft.peers import Peers
from food.core.state.commands import LOG_VERSION
from food.core.two_nodes.pair import Pair
from food.core.two_nodes.proof import PeerCheck, ProcessId
from food.core.two_nodes.survivor import Survivor
from food.core.two_nodes.witness import CALL_INTERVAL_MS, Witness
from food.shared.wire.witness import WitnessReply, pack_record

N1, N2, N3 = FIRST_MEMBER, Member("n2", "b"), Member("n3", "c")
PLAIN = MemberList(4, "cluster", (N1, N2))
PLAIN_ALONE = PLAIN._replace(number=5, members=(N1,), away=("n2",))
WITNESSED = PLAIN._replace(witness="w")
WITNESSED_ALONE = PLAIN_ALONE._replace(witness="w")

NOTHING = PeerCheck("n2", None, False, False, False, False, operation=(1, 1), joins=1)
RUNNING = NOTHING._replace(process=ProcessId(N2.store, 1))
ABSENT = NOTHING._replace(absent=True)
STOPPED = ABSENT._replace(stopped=True, operation=(2, 2))
FENCED = ABSENT._replace(off=True, lost=True, fenced=(1,))


class LocalMember:
    """The member n1, which has committed these memberships. Its parameter names the last one's witness."""

    def __init__(self, *memberships, nodes=2):
        witness_id = memberships[-1].witness if memberships else ""
        self.local = blank_state(nodes=nodes, log_version=LOG_VERSION, witness=witness_id)
        for members in memberships:
            self.commit(members)
        self.now = 1_000
        self.peers = Peers(self.local)
        self.pair = Pair(self.local, self.peers)
        self.witness = Witness(self.local, self.pair)
        self.survivor = Survivor(self.local, self.peers, self.pair, self.witness)
        self.needs = {"wants_claim": False, "is_serving": False, "is_takeover": False}

    @property
    def members(self):
        return self.local.committed_members

    def commit(self, members):
        commit(self.local, Kind.MEMBERS, pack_members(members))

    def append(self, members):
        append(self.local, Kind.MEMBERS, pack_members(members))

    def set_parameter(self, witness_id):
        self.local.replace_environment(self.local.environment._replace(witness=witness_id))

    def set_metadata(self, **changes):
        self.local.save_metadata(self.local.metadata._replace(**changes))

    def tick(self, ms=0, **needs):
        self.now += ms
        self.needs |= needs
        self.pair.tick()
        self.survivor.tick(self.now)
        self.witness.tick(self.now, **self.needs)

    def hear(self, sender=N2, start=1, **changes):
        """Poll, and receive a reply. Except for the changes, its sender has the same log and the same witness."""
        local = self.local
        reply = poll_reply(
            incarnation=local.incarnation,
            round=self.peers.poll(self.now),
            own_incarnation=f"{start}-x",
            last=local.log.last,
            commit=local.commit,
            membership_number=local.log.members_number,
            witness=local.environment.witness,
        )._replace(**changes)
        self.peers.on_poll_reply(sender, reply)
        self.witness.on_poll_reply(sender, reply)
        self.pair.on_poll_reply(sender, reply, self.now)
        self.survivor.on_poll_reply(sender, reply)
        self.tick()

    def hear_poll(self, start=1):
        self.peers.on_poll(N2, Poll(f"{start}-x", 1))
        self.pair.on_poll(N2, self.now)

    def hear_goodbye(self):
        self.pair.on_goodbye(N2, Goodbye("1-x"), self.now)

    def check(self, *checks):
        for check in checks:
            self.pair.on_peer_check(check, self.now)

    def begin_call(self):
        """Wait until a call to the witness is due, and return it."""
        self.tick(CALL_INTERVAL_MS)
        return self.witness.start_due_call(self.now)

    def read(self, record, revision=1):
        """Call the witness, which replies with `record`. Return the call."""
        call = self.begin_call()
        self.witness.on_reply(WitnessReply(call.number, record and pack_record(record), revision))
        return call

    def fail_call(self):
        self.witness.on_reply(WitnessReply(self.begin_call().number, error="no connection"))

    def take_log(self):
        return [text for _, text in self.local.outbox.take().log_lines]


def paired_member(members=PLAIN, nodes=2):
    """Return a member that is paired with the first process of n2, which a peer check has shown running."""
    member = LocalMember(members, nodes=nodes)
    member.hear()
    member.check(RUNNING)
    assert member.pair.paired_peer()
    return member


def code_of(condition):
    return condition and condition.code
