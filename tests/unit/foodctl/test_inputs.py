"""Tests for foodctl's handling of arguments, streams and files in the forms that people type and save."""

from __future__ import annotations

import gzip
import io
import json
import os
import runpy
import shlex
import sys
import tarfile
import zipfile
from types import SimpleNamespace
from xml.sax.saxutils import quoteattr

import pytest
from support.fake_cli import write_secret
from support.paths import AGENT
from support.text_encodings import FORMS
from unit.manual_timeouts import fake_cluster_with_long_timeouts

from food.client.endpoints import local_socket
from food.client.errors import Refused, Unavailable
from food.client.key_file import format_key_file, read_key_file
from food.client.retry import KEY_BYTES_MAX, VALUE_BYTES_MAX
from food.client.status import parse
from food.core.state.commands import TTL_MS_MAX
from food.core.state.machine import Result
from food.foodctl import commands, endpoints, status_text
from food.foodctl.backups import file as backup_file
from food.foodctl.command_line import TTL_S_MAX, main
from food.foodctl.disk_space import explain_write_errors
from food.foodctl.interface import write_private_file
from food.foodctl.members import Done, MembershipView, next_step
from food.foodctl.quoting import split_arguments
from food.guardian.parameters import parse_arguments, resolve_parameters
from food.guardian.startup.preflight import read_config_file
from food.shared.encryption_keys import ClientKeys, KeyUnusable

EVIL, SHOWN = "a\x1b[2J\nb\x9b", "a\\x1b[2J\\nb\\x9b"


@pytest.fixture
def cluster():
    with fake_cluster_with_long_timeouts(1) as cluster:
        cluster.state.log_version = 9  # every member knows leases and transactions
        yield cluster


@pytest.fixture
def foodctl(cluster, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def run(*given, stdin=None):
        if stdin is not None:
            monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=stdin))
        try:
            code = main(["--endpoints", cluster.endpoints[0], *given])
        except SystemExit as ended:
            code = ended.code
        return SimpleNamespace(code=code, **capsys.readouterr()._asdict())

    return run


class Pipe(io.BytesIO):
    def seekable(self):
        return False


# --- Never report success for work that was not done ---


def members(*rows):
    voters = [{"store": f"s-{row['node']}", "voting": True, "answers": True, **row} for row in rows]
    return MembershipView.of(parse({"self": {"member_list": 1}, "members": voters}))


@pytest.mark.parametrize("typed", ["N3", "n3.example.com", "n3.", " n3", "n3\r", "n9,n3", "10.0.0.3", "s-n3", "new"])
def test_a_name_that_is_nearly_a_members_is_refused(typed):
    view = members({"node": "n1"}, {"node": "n3", "endpoint": "10.0.0.3:10001", "renamed_to": "new"})
    with pytest.raises(Refused, match=r"The members are n1, n3; did you mean foodctl member remove n3\?"):
        next_step("remove", typed, view)


def test_removing_can_still_be_repeated():
    view = members({"node": "n1.example.com"}, {"node": "10.0.0.2"}, {"node": "n1.example.org", "voting": False})
    for gone in ("n3", "10.0.0.3", "n1.example.org"):
        assert next_step("remove", gone, view) == Done(f"{gone} is not a member")
    with pytest.raises(Refused, match="did you mean"):
        next_step("remove", "n1", view)


@pytest.mark.parametrize(
    "value",
    [
        '{"a":"b"}',
        '{"a b":1}',
        '["a b"]',
        "{'a':1}",
        'f("x")',
        r"C:\temp",
        r"a\nb",
        r"^a\.b",
        "O'Brien's",
        "it's",
        "a\\",
    ],
)
def test_a_txn_stores_no_other_value_than_was_typed(foodctl, cluster, value):
    for option, text in (("--then", "put k "), ("--else", "put k "), ("--if", "k value = ")):
        refused = foodctl("txn", option, text + value)
        assert refused.code == 2 and "by shell quoting rules" in refused.err and "quote the whole word" in refused.err
    assert not cluster.requests
    assert foodctl("txn", "--then", f"put k {shlex.quote(value)}").code == 0
    assert cluster.state.rows[b"k"].value == value.encode()


QUOTED = ["'a b'", '"a b"', r"a\ b", r"'it'\''s'", r'"say \"x\""', r"\{\"a\":1\}", r"C:\\temp", r'"C:\temp"']


@pytest.mark.parametrize("word", [*QUOTED, "job/'7'", "''", 'name="a b"', "{a:b}", "[1,2]"])
def test_quoting_keeps_its_meaning(word):
    assert split_arguments(f"put [k] {word}") == shlex.split(f"put [k] {word}")


def test_a_wrong_id_is_answered_with_the_ones_that_exist(tmp_path):
    (tmp_path / "food").mkdir()
    (tmp_path / "food" / "client.sock").touch()
    with pytest.raises(Unavailable, match="with that ID runs on this machine, only food"):
        local_socket("food-clone", str(tmp_path))


@pytest.mark.parametrize("command", ["lock", "elect"])
def test_an_option_after_the_key_is_not_run_as_a_command(foodctl, cluster, command):
    refused = foodctl(command, "nightly", "--ttl", "5", "true")
    assert (refused.code, cluster.requests) == (2, []) and "put options before the key" in refused.err


def test_a_dash_is_standard_output_and_standard_input(foodctl, cluster, tmp_path, monkeypatch, capsys):
    foodctl("put", "k", "ä")
    saved = foodctl("backup", "-", "--output", "json")
    assert saved.code == 0 and saved.err.startswith("foodctl: 1 key at revision 1")
    assert foodctl("check-backup", "-", stdin=Pipe(saved.out.encode())).code == 0
    for stream in (Pipe, io.BytesIO):
        foodctl("del", "k")
        cut = foodctl("restore", "-", stdin=stream(saved.out.encode()[:-9]))
        assert (cut.code, cluster.state.rows) == (6, {}) and "standard input is damaged or incomplete" in cut.err
        assert foodctl("restore", "-", stdin=stream(saved.out.encode())).out == "1 key written\n"
        assert cluster.state.rows[b"k"].value == "ä".encode()
    monkeypatch.setattr(commands, "collect", lambda: [("log", f"one\n{EVIL}")])
    assert foodctl("collect", "-").out.endswith("=== log\none\na\\x1b[2J\nb\\x9b\n\n")
    monkeypatch.setattr(commands, "local_socket", str)
    monkeypatch.setattr(commands, "request_keys", lambda *_: KEYS)
    assert main(["client-key", "-"]) == 0 and "client-secret " in capsys.readouterr().out
    assert not [*tmp_path.iterdir()]


def test_a_backup_to_a_pipe_that_fails_is_no_success(foodctl, cluster, monkeypatch):
    foodctl("put", "k", "v")
    cluster.faults.extend(["ok", "ok", "ok", "refused"])
    failed = foodctl("--output", "json", "backup", "-")
    assert failed.code == 6 and failed.out.count("\n") == 1, "neither a checksum nor the error follows the first line"

    class Closed(io.BytesIO):
        def write(self, data):
            raise BrokenPipeError

    monkeypatch.setattr(sys, "stdout", SimpleNamespace(buffer=Closed(), flush=bool))
    assert "the backup is incomplete" in foodctl("backup", "-").err


# --- Numbers and limits ---


def test_a_lease_may_be_as_long_as_the_servers_allow(foodctl, cluster):
    assert TTL_S_MAX * 1000 == TTL_MS_MAX
    for seconds in (2_592_000, TTL_S_MAX):
        assert cluster.state.leases[int(foodctl("lease", "grant", str(seconds)).out)].ttl_ms == seconds * 1000


@pytest.mark.parametrize(
    ("given", "limit"),
    [
        (["lease", "grant", "1e11"], "above 0 up to 10000000000"),
        (["lock", "--ttl", "30d", "k"], "a number of seconds above 0"),
        (["lock", "--wait", "nan", "k"], "from 0 up to 1000000"),
        (["--timeout", "2592000", "status"], "above 0 up to 1000000"),
        (["list", "--limit", "9" * 30], "from 0 to 9223372036854775807"),
        (["bench", "--value-bytes", "9" * 12], f"from 0 to {VALUE_BYTES_MAX}"),
    ],
)
def test_a_wrong_number_is_refused_with_its_limit(foodctl, given, limit):
    refused = foodctl(*given)
    assert refused.code == 2 and limit in refused.err


def test_standard_input_is_read_up_to_the_limit_of_a_value(foodctl):
    assert foodctl("put", "k", "-", stdin=Pipe(bytes(VALUE_BYTES_MAX))).code == 0
    stream = Pipe(bytes(2 * VALUE_BYTES_MAX))
    refused = foodctl("put", "k", "-", stdin=stream)
    assert (refused.code, stream.tell()) == (6, VALUE_BYTES_MAX + 1) and f"than {VALUE_BYTES_MAX} bytes" in refused.err


# --- Text stays text ---


def test_no_command_prints_a_control_character_but_get(foodctl, monkeypatch):
    foodctl("put", EVIL, EVIL)
    assert foodctl("get", EVIL).out == EVIL
    got = foodctl("txn", "--then", f"get '{EVIL}'")
    assert got.out.splitlines()[1:] == [f"key {SHOWN}, value {SHOWN}, revision 1"]
    monkeypatch.setattr("food.client.leases.Term.wait", lambda term: (_ for _ in ()).throw(KeyboardInterrupt))
    for given in (
        ["member", "remove", EVIL],
        ["member", "add", EVIL],
        ["check-backup", EVIL],
        ["backup", f"/nowhere/{EVIL}"],
        ["txn", "--then", f"put '{EVIL}"],
        ["list", "--limit", EVIL],
        ["status", EVIL],
        ["--key-file", EVIL, "check"],
        ["lock", EVIL + "2"],
    ):
        said = foodctl(*given)
        assert SHOWN in said.out + said.err and "\x1b" not in said.out + said.err, given


@pytest.mark.parametrize("encoding", ["ascii", "latin-1"])
def test_a_locale_that_lacks_a_character_fails_no_command(foodctl, monkeypatch, encoding):
    foodctl("put", "€", "€" * 100)
    for given in (["list"], ["txn", "--then", "get €"], ["--help"]):
        monkeypatch.setattr(sys, "stdout", output := io.TextIOWrapper(io.BytesIO(), encoding, write_through=True))
        assert foodctl(*given).code == 0
        assert (b"\\u2026" if "--help" in given else b"\\u20ac") in output.buffer.getvalue()


# --- A legacy primary ---


def test_list_works_with_primary_that_lacks_pagination(foodctl, cluster, monkeypatch):
    for key in ("a/1", "a/2", "a/3", "b"):
        foodctl("put", key, "v")
    forms = [[], ["a/", "--limit", "2"], ["--from", "a/2", "--to", "b"], ["--from", "a/2", "--limit", "1"]]
    forms += [["a/", "--count"], ["--keys-only", "--stale"], ["--output", "json"]]
    expected = [foodctl("list", *form) for form in forms]
    query, refusal = cluster.state.query, Result("bad_request", {"text": "a query is get or range"})
    monkeypatch.setattr(cluster.state, "query", lambda op, args: query(op, args) if op == "range" else refusal)
    assert [foodctl("list", *form) for form in forms] == expected
    assert {one.code for one in expected} == {0}


# --- Backup files ---

ROWS = {"ä\u2028\x85".encode(): b"two\r\nlines ", b"\xff": b""}


def saved(rows=ROWS, made="2026-01-01T00:00:00+00:00"):
    file = io.BytesIO()
    writer = backup_file.Writer(file, backup_file.BackupHeader(7, len(rows), made))
    writer.add([(key, value, 7) for key, value in rows.items()])
    writer.finish()
    return file.getvalue()


def restored(data):
    return dict(pair for piece in backup_file.Reader(io.BytesIO(data), "F").chunks() for pair in piece)


@pytest.mark.parametrize("read_bytes", [5, backup_file.READ_BYTES])
@pytest.mark.parametrize("form", FORMS)
def test_a_backup_is_read_however_it_was_saved(form, read_bytes, monkeypatch):
    monkeypatch.setattr(backup_file, "READ_BYTES", read_bytes)
    assert restored(FORMS[form](saved().decode())) == ROWS


@pytest.mark.parametrize("terminal", [False, True])
def test_the_lines_of_a_backup_are_what_json_makes_of_its_rows(terminal):
    """Released versions wrote these exact lines, and the checksum covers every byte."""
    odd = [
        *(bytes([number]) for number in range(129)),
        b'{"a": "\\n"}\n',
        "ä\u2028\U0001f600".encode(),
        b"\xed\xa0\x80",
    ]
    for values in ([], odd[-9:], *([b"plain %d", b"", one] for one in odd)):
        rows, file = [(key, value, 2**62) for key in values for value in values], io.BytesIO()
        file.isatty = lambda: terminal
        backup_file.Writer(file, backup_file.BackupHeader(7, len(rows), "")).add(rows)
        named = backup_file.json_field
        wanted = [{**named("key", key), **named("value", value), "revision": at} for key, value, at in rows]
        assert file.getvalue().splitlines()[1:] == [json.dumps(row, ensure_ascii=terminal).encode() for row in wanted]


def test_the_longest_line_that_a_backup_can_have_is_read():
    rows = {bytes(KEY_BYTES_MAX): bytes(VALUE_BYTES_MAX)}
    assert restored(saved(rows)) == rows


def zipped(data):
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        archive.writestr("food.backup", data)
    return packed.getvalue()


BAD_BACKUPS = {
    "it is empty": lambda: b"",
    "is compressed: unpack it with gzip -dc": lambda: gzip.compress(saved()),
    "is a zip archive: unpack it with unzip": lambda: zipped(saved()),
    "is a tar archive": lambda: tarfile.TarInfo("food.backup").tobuf() + saved(),
    "SQLite database: if it is a node's food.db, `food salvage`": lambda: b"SQLite format 3\0" + bytes(4080),
    "is a web page": lambda: b"<!DOCTYPE html>\n<title>404</title>",
    "decrypt it with age -d": lambda: b"age-encryption.org/v1\n",
    '"food backup 3", and this foodctl reads up to': lambda: b'{"kind": "food backup 3"}\n',
    "line 2 is not UTF-8: was the backup file converted to": lambda: saved().replace("ä".encode(), b"\xe4"),
    "line 2 of the backup is not a key with its value": lambda: saved().replace(b'"value"', b'"Value"'),
    "line 5 of the backup is not a key with its value": lambda: saved().replace(b'7}\n{"key_', b'7}\r\n\r \n{}{"key_'),
    "line 3 of the backup is not a key with its value": lambda: saved().replace(
        b'"", "revision": 7}', b'"", "revision": 7}{}'
    ),
    "line 2 of the backup is not a key with its val": lambda: saved().replace(b'7}\n{"key_', b'7},{"key_'),
    "the backup file ends after 1 of 2 keys": lambda: b"".join(saved().splitlines(keepends=True)[:2]),
    "its last line, the checksum, is missing": lambda: b"".join(saved().splitlines(keepends=True)[:3]),
    "its checksum does not match": lambda: saved().replace(b"two", b"too"),
    "line 5 comes after the checksum": lambda: saved() * 2,
    "cannot be restored: line 2: key '' has 0 bytes": lambda: saved({b"": b""}),
    "the backup's first line was changed": lambda: saved(made="yesterday"),
    "its first line does not say": lambda: b'[{"key": "k", "value": "v", "revision": 2}]\n',
    "line 2 is longer than the limit of 10 MiB": lambda: saved().split(b"\n")[0] + b"\n" + bytes(11 * 2**20),
}


@pytest.mark.parametrize("cause", BAD_BACKUPS)
def test_a_backup_is_refused_with_the_true_cause(cause):
    with pytest.raises(backup_file.InvalidBackup, match=cause):
        restored(BAD_BACKUPS[cause]())


def test_check_backup_counts_what_would_be_left_out(foodctl, tmp_path):
    (tmp_path / "file").write_bytes(saved({b"a/1": b"", b"a/2": b"", b"b": b""}))
    assert "2 would be left out" in foodctl("check-backup", "file", "--without", "a/").out


# --- Passwords ---


@pytest.mark.parametrize("typed", ["app:s3cret --password-file -", "app --password s3cret", "app:s3cret"])
def test_a_password_in_the_command_line_is_neither_stored_nor_repeated(foodctl, cluster, typed):
    done = foodctl("user", "add", *typed.split(), stdin=io.BytesIO(b"other"))
    assert done.code == 2 and "s3cret" not in done.out + done.err and not cluster.state.access.in_use


def test_a_blank_at_a_passwords_end_is_named(foodctl):
    done = foodctl("user", "add", "app", "--password-file", "-", stdin=io.BytesIO(b"s3cret \r\n"))
    assert done.code == 0 and "ends with a blank" in done.err


# --- Key files ---

KEYS = ClientKeys(bytes(range(32)), bytes(range(32, 64)))


def key_of(tmp_path, data):
    (tmp_path / "key").write_bytes(data)
    (tmp_path / "key").chmod(0o600)
    return read_key_file(str(tmp_path / "key"))


@pytest.mark.parametrize("form", FORMS)
def test_a_key_file_is_read_however_it_was_saved(tmp_path, form):
    text = format_key_file(KEYS, "of food")
    assert key_of(tmp_path, FORMS[form](text)) == key_of(tmp_path, FORMS[form](text.partition("\n")[2])) == KEYS


def test_a_key_file_may_have_any_comment_and_come_from_a_pipe(tmp_path):
    text = format_key_file(KEYS, "für " * 2_000)
    assert key_of(tmp_path, text.encode("latin-1")) == KEYS
    reading, writing = os.pipe()
    os.write(writing, text.encode())
    os.close(writing)
    assert read_key_file(f"/dev/fd/{reading}") == KEYS
    os.close(reading)


def test_a_wrong_key_file_is_refused_with_the_true_cause(tmp_path):
    with pytest.raises(KeyUnusable, match=r"is JSON, .* foodctl client-key, without --output json"):
        key_of(tmp_path, json.dumps({"key_file": format_key_file(KEYS, "of food")}).encode())
    with pytest.raises(KeyUnusable, match="larger than the limit of 64 KiB"):
        read_key_file("/dev/zero")


# --- Where food is down: corosync.conf and the resource's parameters ---

COROSYNC = (
    "nodelist {\n node {\n  ring0_addr: 10.0.0.1\n }\n node {\n#  ring0_addr: old\n\tring0_addr : 10.0.0.2\n }\n}\n"
)


@pytest.mark.parametrize(
    "save", [*FORMS.values(), lambda text: f"# für\n{text}".encode("latin-1")], ids=[*FORMS, "latin"]
)
def test_corosync_conf_is_read_however_it_was_saved(tmp_path, save):
    (tmp_path / "conf").write_bytes(save(COROSYNC))
    assert endpoints.read_addresses(str(tmp_path / "conf")) == ["10.0.0.1", "10.0.0.2"]


@pytest.fixture
def configured(tmp_path, monkeypatch):
    """Return a function that writes parameters to a fake CIB and passes the same ones to the agent."""
    monkeypatch.setattr(endpoints, "PACEMAKER_CIB", f"{tmp_path}/cib")
    monkeypatch.setattr(endpoints, "COROSYNC_CONF", f"{tmp_path}/conf")
    (tmp_path / "conf").write_text(COROSYNC)
    (tmp_path / "toml").write_bytes(FORMS["utf-16"]('port = 10200\nkey_file = ""\n'))
    write_secret(tmp_path / "secret")

    def configure(parameters):
        values = {name: value.format(tmp_path) for name, value in parameters.items()}
        pairs = "".join(f"<nvpair name={quoteattr(name)} value={quoteattr(value)}/>" for name, value in values.items())
        primitive = f'<primitive id="food" provider="food" type="food"><instance_attributes>{pairs}'
        (tmp_path / "cib").write_text(f"<cib>{primitive}</instance_attributes></primitive></cib>")
        for name, value in values.items():
            monkeypatch.setenv(f"OCF_RESKEY_{name}", value)

    return configure


@pytest.mark.parametrize(("has_run", "level"), [(True, "CRITICAL"), (False, "UNKNOWN")])
def test_the_check_knows_a_deleted_clone(configured, tmp_path, monkeypatch, capsys, has_run, level):
    monkeypatch.setattr(endpoints, "STORE_LOCATION_FILE", f"{tmp_path}/{{}}.place")
    (tmp_path / "cib").write_text("<cib/>")
    (tmp_path / ("gone.place" if has_run else "other.place")).touch()
    main(["--id", "gone", "check"])
    assert capsys.readouterr().out.startswith(f"FOOD {level}")


@pytest.fixture(scope="module")
def agent():
    return runpy.run_path(str(AGENT))


@pytest.mark.parametrize(
    "parameters",
    [
        {"plaintext": "INSECURE-NO-KEYS", "port": " 10100 "},
        {"key_file": "{}/secret ", "port": "10000", "args": "--port 10100"},
        {"port": "", "args": "--key_file='{0}/secret' --port=1 --port 10100"},
        {"args": "--config {}/toml --plaintext insecure-no-keys", "external": " false"},
        {"config": " {}/toml", "port": "10100", "args": "--port= --plaintext=insecure-no-keys"},
    ],
)
def test_foodctl_reads_the_parameters_as_food_does(configured, agent, parameters):
    configured(parameters)
    given, _ = parse_arguments(["--id", "food", *agent["parameter_arguments"]()])
    settled = resolve_parameters(given, read_config_file(given.get("config")))
    found, key_file = endpoints.find("food")
    assert found == [f"10.0.0.{number}:{settled['port'] + 2}" for number in (1, 2)]
    assert (key_file is None) == (settled["plaintext"] != "no")


@pytest.mark.parametrize(
    ("parameters", "cause"),
    [
        ({"key_file": "/nowhere"}, "key_file /nowhere does not exist"),
        ({"config": "/dev/zero"}, "larger than the limit"),
    ],
)
def test_foodctl_says_why_it_cannot_ask_the_other_nodes(configured, parameters, cause):
    configured(parameters)
    with pytest.raises(Unavailable, match=f"the other nodes cannot be contacted: .*{cause}"):
        endpoints.find("food")


def test_an_existing_output_file_is_kept_and_named_with_a_remedy(tmp_path):
    path = tmp_path / "billing.key"
    path.write_text("old")
    with pytest.raises(FileExistsError) as raised, explain_write_errors(str(path)):
        write_private_file(str(path), "new")
    assert str(raised.value) == f"{path} already exists: choose another name, or remove it"
    assert path.read_text() == "old"


def test_each_count_of_refused_connections_stands_with_its_reason():
    node = parse({"node": "n1", "self": {"refused": {"no key, or hung up": 5, "made for another key": 152}}})
    (line,) = status_text._warnings([node])
    assert "ten minutes: 152 (made for another key), 5 (no key, or hung up). " in line
