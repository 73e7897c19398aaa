"""Builders for messages that have too many fields to spell out in each test."""

from food.core.raft.messages import NO_EPOCH, START, PollReply


def poll_reply(**changes):
    """Return the reply of an empty backup to the first poll of the process "incarnation", with these changes."""
    usual = PollReply("incarnation", 1, NO_EPOCH, START, 0, 0, (), "backup", None, False, 10_000, 1, "other", None)
    return usual._replace(**changes)
