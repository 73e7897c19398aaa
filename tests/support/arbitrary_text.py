"""Arbitrary text, and what the guardian makes of it for Pacemaker's node attributes."""

import json
import random
from unittest import mock

from food.guardian.daemon_link import DaemonLink
from food.pacemaker.tools import Instance

# Pacemaker 2.1.5 does not escape an XML character that follows one that is not ASCII. \udcff is an undecodable byte.
AWKWARD = [
    *"\u201c\u201d\u2026\xe4\u65e5\U0001f600\xa0\u2028\x85\x7f\x1b\x01\t\r\n\udcff<>&\"'\\%$` -=",
    "&amp;",
    "word",
]


def arbitrary_text(seed: int) -> str:
    """Return text that an environment variable can hold. Every fourth is printable ASCII."""
    rng = random.Random(seed)
    alphabet = [*AWKWARD, *(chr(rng.randrange(1, 0xD800)) for _ in range(8))]
    if seed % 4 == 0:
        alphabet = [one for one in alphabet if is_printable_ascii(one)]
    return "".join(rng.choices(alphabet, k=rng.choice((2, 10, 40, 300))))


def is_printable_ascii(text: str) -> bool:
    return text.isascii() and text.isprintable()


def attributes_for(text: str) -> dict[str, str]:
    """Return the node attributes that a guardian would set if the daemon's state, will and last failure had `text`."""
    reconciler, files = mock.Mock(), mock.Mock(last_failure=f"killed; {text}")
    unused = {"reload": None, "parameters_differ": None, "log": None, "set_witness_in_use": None}
    link = DaemonLink(None, reconciler, files, None, None, Instance("food", "n1"), instance_id="food", **unused)
    packet = {"order": 1, "attributes": {"food-state": f"in sync; {text}"}, "will": {"food-ended": f"a, start {text}"}}
    link.handle_packet(json.dumps(packet).encode(), 0.0)
    _, attributes, exit_attributes = reconciler.request_attributes.call_args.args
    return attributes | exit_attributes
