"""The guardian tells its daemon what the witness file holds, and says "no witness" only if the parameter is unset."""

import json

from support.marks import only_long
from support.waiting import eventually

from food.conditions.catalog import Code
from food.shared.security.encryption_keys import ClientKeys
from food.shared.security.witness_file import WitnessFile

UNKNOWN = {"file": "", "addresses": []}


def write(path, witness_id):
    """Replace the witness file, and return what the daemon must hear."""
    text = WitnessFile(witness_id * 16, "127.0.0.1", 10001, ClientKeys(bytes(32), bytes(32))).format()
    (new := path.with_suffix(".new")).touch(0o600)
    new.write_text(text)
    new.rename(path)
    return {"file": text, "addresses": ["127.0.0.1"]}


def told(node):
    return [node.hello()["witness"], *node.heard("witness")]


def warnings(node):
    return "; ".join([node.hello()["complaints"], *node.heard("complaints")][-1])


def reload(node, **parameters):
    reloads = len(node.heard("settings"))
    node.send_from_daemon({"reload": {"key_file": str(node.secret), **parameters}})
    eventually("settings", lambda: len(node.heard("settings")) > reloads)


def test_the_daemon_follows_the_file_and_keeps_its_witness_while_file_or_parameter_is_unusable(node):
    node.set_constants({"witness_watch.EVERY_S": 0.05, "witness_watch.RETRY_S": 0.05})
    path = node.directory / "witness"
    node.up("backup", 100, "--witness", str(path))
    eventually("a warning", lambda: str(path) in warnings(node))
    expected = [UNKNOWN]
    for witness_id in "ab":
        expected.append(write(path, witness_id))
        eventually("the new content", lambda: told(node) == expected and not warnings(node))
    path.chmod(0o644)
    eventually("a warning", lambda: "chmod" in warnings(node))
    reload(node, witness="relative")
    reload(node)  # as when a resource has released the instance
    assert told(node) == expected
    reload(node, witness=None)
    eventually("no witness", lambda: told(node) == [*expected, None] and not warnings(node))


def test_the_file_of_the_witness_in_use_outlasts_its_replacement_and_a_restart(node):
    node.set_constants({"witness_watch.EVERY_S": 0.05})
    old = write(path := node.directory / "witness", "a")
    copy = node.directory / f"{node.options['data_dir']}.witness-in-use"
    node.up("backup", 100, "--witness", str(path))
    node.send_from_daemon({"witness_in_use": "a" * 16})
    eventually("the copy", lambda: node.heard("kept_witness")[-1:] == [old])
    assert copy.stat().st_mode & 0o077 == 0
    assert node.stop() == 0
    new = write(path, "b")
    node.start("--witness", str(path))
    eventually("both", lambda: (node.heard("witness")[-1:], node.heard("kept_witness")[-1:]) == ([new], [old]))
    node.send_from_daemon({"witness_in_use": "b" * 16})
    eventually("the new copy", lambda: copy.read_text() == new["file"])
    node.send_from_daemon({"witness_in_use": ""})
    eventually("no copy", lambda: node.heard("kept_witness")[-1] is None and not copy.exists())


def test_what_0_6_0_accepted_still_starts_and_gets_a_warning(node):
    expected = write(path := node.directory / "witness", "a")
    path.write_text(f"address old.example:1\n{expected['file']}")
    listed = "['cron/', 'mailer']"
    (node.directory / f"{node.options['data_dir']}.parameters").write_text(json.dumps({"fenced_leases": listed}))
    node.up("backup", 100, "--witness", str(path), "--fenced-leases", listed)
    eventually("both warnings", lambda: str(path) in warnings(node) and "fenced_leases" in warnings(node))
    eventually("the witness", lambda: told(node)[-1] == expected)
    assert node.hello()["settings"]["fenced_leases"] is None


@only_long
def test_an_invalid_parameter_without_a_last_good_value_is_unknown(node):
    node.up("backup", 100, "--witness", "relative")
    assert told(node) == [UNKNOWN] and node.hello()["complaint_codes"] == [str(Code.SETTING_REPLACED)]


@only_long
def test_without_a_witness_nothing_is_stored(node):
    node.up()
    saved = node.directory / f"{node.options['data_dir']}.parameters"
    eventually("the last good values", saved.exists)
    assert told(node) == [None] and "witness" not in json.loads(saved.read_text())
