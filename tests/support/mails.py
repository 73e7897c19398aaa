"""Read the subjects of the alert's mails."""

import re

SUBJECT = re.compile(r"food: \[[^]]+\] (?:CRITICAL|WARNING|RESOLVED|INFO): (.+)")
DETAILS = (
    "cause: ",
    "still: ",
    "a failover would not",
    "writes go to one disk",
    "writes that need space",
    "TLS clients",
)


def gist(subject):
    """Return what a subject says has happened, without the cluster, the severity, the pause, and further details."""
    clauses = SUBJECT.fullmatch(subject)[1].split("; ")
    return "; ".join(clause.partition(" after a pause")[0] for clause in clauses if not clause.startswith(DETAILS))
