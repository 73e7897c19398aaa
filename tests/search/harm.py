"""The kinds of harm that the oracles report."""


class Harm(Exception):
    """A client has seen something that food promises never to show."""


class LostWrite(Harm):
    """A read lacks a write that it must include."""


class TwoWriters(Harm):
    """Two writes have the same revision."""


class RepeatedWrite(Harm):
    """One write has two revisions."""


class InventedWrite(Harm):
    """A write that was refused has taken effect."""


class ReorderedWrites(Harm):
    """Two writes that one node has received have taken effect in the opposite order."""


class NotDurable(Harm):
    """A reply or an acknowledgment rests on something that a crash of its node would lose."""


class FalseConfirmation(Harm):
    """A node confirms a read round that has not begun."""


class HiddenStall(Harm):
    """A node goes on answering while its disk hangs, so that its peers cannot notice that."""


class EarlyLeaseEnd(Harm):
    """A lease has ended within its confirmed TTL, and its holder's node was not reported as fenced."""


class NoRecovery(Harm):
    """The cluster does not serve although every fault is repaired."""


class NoTakeover(Harm):
    """No node takes writes without Pacemaker, although a takeover is promised."""


class PoorService(Harm):
    """On hardware that limps, writes pause for too long, the membership flaps, or the second copy is given up."""


class UnwantedPrimary(Harm):
    """A node keeps taking writes although Pacemaker would not promote it."""


class MisplacedRole(Harm):
    """The Promoted role, and any address that follows it, stays on a node that another one has replaced."""


class WrongRead(Harm):
    """A read shows a key that did not exist at its revision."""


class WrongEvents(Harm):
    """A watch has skipped, repeated, reordered or invented a change."""


class SilentWatch(Harm):
    """A watch neither delivers a change nor fails."""
