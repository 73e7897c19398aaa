"""The line of `food witness add`, as people paste it."""

import textwrap

import pytest

from food.shared.security.encryption_keys import ClientKeys
from food.shared.security.witness_file import WitnessFile
from food.shared.security.witness_line import format_line, parse_line

KEYS = ClientKeys(bytes(range(32)), bytes(range(100, 132)))


@pytest.mark.parametrize("host", ["witness.example", "192.0.2.1", "2001:db8::1"])
def test_a_line_survives_terminals_mails_and_editors(host):
    file = WitnessFile("ab" * 8, host, 10001, KEYS)
    line = format_line(file)
    assert line.split() == [line]
    for pasted in (
        line,
        f"\r\n  {line}\xa0\r\n",
        "  \r\n\t".join(textwrap.wrap(line, 9)),
        f"'{line}'",
        f"\x1b[200~{line}\x1b[201~",
        f"w# food witness add a --address {host}\n{line}\nadvice follows",
        line * 2,
    ):
        assert parse_line(pasted).format() == file.format()


def test_a_damaged_line_is_refused_without_quoting_its_key():
    line = format_line(WitnessFile("ab" * 8, "witness.example", 10001, KEYS))
    damaged = [line + format_line(WitnessFile("cd" * 8, "witness.example", 10001, KEYS))]
    for position, character in enumerate(line):
        before, after = line[:position], line[position + 1 :]
        damaged += [before, after, before + after, before + ("1" if character == "0" else "0") + after]
        damaged.append(before + "f" * len(line))
    for text in damaged:
        with pytest.raises(ValueError, match="line") as refusal:
            parse_line(text)
        assert KEYS.secret.hex()[:8] not in str(refusal.value)
