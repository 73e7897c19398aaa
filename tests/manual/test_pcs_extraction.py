"""Check without pcs that its commands are found and classified, and that none has a form known to be deprecated.

tests/cluster/test_pcs_commands.py runs them.
"""

from __future__ import annotations

import pytest
from support.pcs_extraction import PythonSource, all_commands, commands_in_roff, commands_in_text, commands_in_yaml
from support.pcs_samples import Unclassified, deprecation_remedies, to_sample


def commands_in_python(source):
    return PythonSource(source).commands()


def test_every_command_is_classified_and_has_no_deprecated_form():
    problems = []
    for words, files in all_commands().items():
        try:
            remedies = deprecation_remedies(to_sample(words).words)
        except Unclassified as error:
            remedies = [str(error)]
        problems += [f"pcs {' '.join(words)} ({', '.join(files)}): {remedy}" for remedy in remedies]
    assert not problems, "\n".join(problems)


def test_each_kind_of_source_has_commands():
    files = {file for files in all_commands().values() for file in files}
    assert {".md", ".sh", ".py", ".7"} <= {file[file.rfind(".") :] for file in files}
    assert {"agent", "deploy", "food"} <= {file.partition("/")[0] for file in files}


@pytest.mark.parametrize(
    "extract, text, expected",
    [
        (commands_in_text, "pcs takes food.pcs.sh, and `pcs` 0.12 warns.", []),
        (
            commands_in_text,
            "Run `pcs resource move x\n  --promoted`, or `pcs resorce`.",
            ["resource move x --promoted", "resorce"],
        ),
        (commands_in_text, "```\nn1# pcs status \\\n  --full   # why\n```", ["status --full"]),
        (commands_in_text, "then pcs quorum unblock with two, or pcs status. See", ["quorum unblock", "status"]),
        (commands_in_text, "`pcs resource update x a=b,c && crm_resource --wait`", ["resource update x a=b,c"]),
        (commands_in_text, "for d in $(pcs status | awk); do pcs tag $d a=$(b -n):1; done", ["status", "tag … a=…:1"]),
        (commands_in_roff, "\\fBpcs status \\-\\-full\\fR", ["status --full"]),
        (commands_in_yaml, "cmd: >-\n  pcs node standby\n  {{ node }} --wait\nwhen: x\n", ["node standby … --wait"]),
        (commands_in_yaml, 'argv: [pcs, node, standby, "{{ node }}", --wait]\n', ["node standby … --wait"]),
        (commands_in_yaml, "argv:\n  - pcs\n  - status\n  - --full\nwhen: x\n", ["status --full"]),
        (commands_in_python, '"""pcs status"""\nx = f"see pcs tag {a.b}" " --full, then"', ["tag … --full"]),
        (commands_in_python, 'x = "pcs tag " + a + " --full"', ["tag … --full"]),
        (commands_in_python, 'v = "a" if b else f"c {d}"\nx = f"pcs tag {v}"', ["tag a", "tag c …"]),
        (commands_in_python, 'def f(*a): pcs("tag", *a)\nf("b", "c")\nrun(["pcs", "status"])', ["tag b c", "status"]),
    ],
)
def test_commands_are_extracted(extract, text, expected):
    assert sorted(" ".join(words) for words in extract(text)) == sorted(expected)


@pytest.mark.parametrize(
    "command", ["resorce", "constraint show", "resource clear THING", "resource update food port=…", "status …"]
)
def test_unknown_subcommands_and_placeholders_are_refused(command):
    with pytest.raises(Unclassified):
        to_sample(tuple(command.split()))


@pytest.mark.parametrize(
    "command",
    [
        "resource disable food --wait=60",
        "constraint location food-clone rule score=-5 #uname ne n1",
        "constraint colocation add food-vip with food-clone INFINITY",
        "constraint location delete ban",
        "constraint order food-clone then food-vip score=0",
        "resource create food ocf:food:food promotable meta priority=1",
        "resource promotable food interleave=true",
        "resource create other ocf:pacemaker:Dummy --group both",
        "stonith confirm n2 --force",
    ],
)
def test_deprecated_forms_are_recognized(command):
    assert len(deprecation_remedies(tuple(command.split()))) == 1
