"""Derives codes from texts that cannot carry one. This is the only place where the daemon matches message texts.

A running guardian of an older version starts the new daemon after the files were replaced, and sends no codes. The
state machine's denials are replicated and kept in sessions, so their bytes are frozen and cannot get another field.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.conditions.refusals import Reason
from food.shared.wire.guardian_packets import Hello, ToDaemon

_DENIAL_REMEDIES = ": foodctl role grant allows it", ": foodctl client-key --user makes another one"


def add_denial_detail(fields: dict[str, str]) -> dict[str, str]:
    """Return a "denied" reply's fields, with a machine-readable `detail` added if the root role was required.

    The argument may belong to the replicated state, so it is not changed.
    """
    return (
        fields | {"detail": Reason.NEEDS_ROOT} if fields["text"].endswith(" needs the role root for this") else fields
    )


def denial_without_remedy(text: str) -> str:
    return next((text.removesuffix(remedy) for remedy in _DENIAL_REMEDIES if text.endswith(remedy)), text)


def guardian_conditions(packet: Hello | ToDaemon) -> list[Condition]:
    """Parse the health conditions that the guardian (the daemon's supervisor) reports in a packet.

    The packet must have the field `complaints`, their texts. An older guardian sends no condition codes, so they are
    then guessed from the texts.
    """
    texts = packet["complaints"]
    if "complaint_codes" in packet:
        return [Condition.parse(code, text) for code, text in zip(packet["complaint_codes"], texts, strict=True)]
    return [
        Condition(Code.BACKUP_FAILED if text.startswith("scheduled backup") else Code.UNSPECIFIED, text)
        for text in texts
    ]
