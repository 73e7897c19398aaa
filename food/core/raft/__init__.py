"""What every member has in any role: the messages, the log and its snapshots, the durable state and the membership."""
