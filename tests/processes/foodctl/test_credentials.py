"""`foodctl user add` with roles and credentials, and `foodctl user credentials`, on a real daemon."""

import os
import re
import ssl
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest
from support.credentials import foodctl_on, tls_context
from support.daemons import Cluster, serving

from food import Client
from food.client.errors import Unavailable
from food.foodctl.interface import INTERRUPTED, OUTCOME_UNKNOWN, REFUSED, USAGE
from food.shared.security.authority import public_key_hash

PORT = 21_760
FILES = ["ca.pem", "cert.pem", "key.pem"]


@pytest.fixture(scope="module")
def node():
    with serving(1, PORT) as cluster:
        yield cluster["n1"]


@pytest.fixture
def root(node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda line, code=0: foodctl_on(node, *line.split(), code=code)


def files_of(directory):
    return {path.name: path.read_bytes() for path in Path(directory).iterdir()}


def key_in(directory):
    return public_key_hash(ssl.PEM_cert_to_DER_cert(Path(directory, "cert.pem").read_text()))[:6].hex()


def users_and_roles(root):
    return root("user list -w json").out, root("role list").out, root("role show billing", None).out


def test_one_command_gives_a_role_a_user_and_credentials_that_no_repetition_revives(root, node):
    adding = "user add billing --readwrite billing/ --read rates/ --credentials billing.d"
    printed = root(adding).out
    first, files = key_in("billing.d"), files_of("billing.d")
    assert first in printed and f"etcdctl --endpoints=https://{node.address}:2379 --cacert=billing.d/ca.pem" in printed
    assert sorted(files) == FILES and tls_context(Path("billing.d"))
    assert {path.stat().st_mode & 0o77 for path in (Path("billing.d"), *Path("billing.d").iterdir())} == {0}
    assert root("user show billing").out.splitlines() == [
        "roles     billing",
        "password  none",
        f"keys      {first}",
        "may       readwrite billing/ --prefix",
        "may       read rates/ --prefix",
    ]
    assert root(adding).out == printed

    second = root("user credentials billing second -w json").json()["key"]
    assert root("user show billing -w json").json()["keys"] == [first, second] == [first, key_in("second")]
    root(f"user revoke-key billing {first}")
    assert "is not a client key of billing" in root(f"user revoke-key billing {first}", REFUSED).err
    assert "billing.d/ca.pem exists" in root(adding, REFUSED).err
    assert root("user show billing -w json").json()["keys"] == [second] and files_of("billing.d") == files


def test_a_refused_command_changes_nothing(root, node):
    root("role add used")
    root("user add strong --role root --role used --credentials strong")
    root("user add narrow --read a/ --no-password")
    Path("mine").mkdir()
    Path("mine/key.pem").write_text("mine")
    Path("password").write_text("secret")
    before = users_and_roles(root), root("role show used").out, files_of("strong"), files_of("mine")
    for line, named, code in (
        ("user add new --read a/ --credentials mine", "mine/key.pem exists", REFUSED),
        ("user add new --read a/ --credentials strong", "strong/ca.pem exists", REFUSED),
        ("user add new --read a/ --credentials mine/key.pem", "mine/key.pem", REFUSED),
        ("user add new --role absent --credentials d", "no role 'absent'", REFUSED),
        ("user add strong --read a/ --credentials d", "other roles", REFUSED),
        ("user add narrow --read a/ --password-file password", "another password", REFUSED),
        ("user add narrow --read b/ --credentials d", "other permissions", REFUSED),
        ("user add used --read a/ --credentials d", "other permissions", REFUSED),
        ("user add root --read a/ --credentials d", "other permissions", REFUSED),
        ("user add shared --role root --credentials d", "'shared' exists", REFUSED),
        ("user credentials shared d", "built in", REFUSED),
        ("user credentials absent d", "no user 'absent'", REFUSED),
        ("user add new --readwrite= --credentials d", "empty", USAGE),
        (f"user add {'x' * 129} --read a/ --credentials d", "128", USAGE),
        (f"--endpoints {node.endpoint} --key-file {node.cluster.key_file} user credentials narrow d", "node", REFUSED),
    ):
        assert named in root(line, code).err, line

    secret = node.cluster.secret_file.read_bytes()
    node.cluster.secret_file.write_bytes(os.urandom(64))
    try:
        assert "no longer has the secret" in root("user add new --read a/ --credentials d", REFUSED).err
    finally:
        node.cluster.secret_file.write_bytes(secret)
    assert before == (users_and_roles(root), root("role show used").out, files_of("strong"), files_of("mine"))
    assert not Path("d").exists()


def test_a_command_that_is_interrupted_after_any_step_can_be_repeated(root):
    for last_step in count(1):
        name, steps = f"app{last_step}", count(1)

        def interrupting(function):
            def step(*args):
                function(*args)
                if next(steps) == last_step:  # noqa: B023  # called in this round
                    raise KeyboardInterrupt

            return step

        adding = f"user add {name} --readwrite a/ --read b/ --credentials {name}"
        with (
            patch.object(Client, "change_users", interrupting(Client.change_users)),
            patch("os.rename", interrupting(os.rename)),
        ):
            code = root(adding, None).code
        root(adding)
        shown = root(f"user show {name} -w json").json()
        assert (shown["keys"], len(shown["permissions"])) == ([key_in(name)], 2)
        assert sorted(files_of(name)) == FILES and tls_context(Path(name))
        if code != INTERRUPTED:
            break
    assert (code, last_step) == (0, 13)  # three files are written and renamed, and there are six changes


def test_a_cluster_that_stops_replying_halfway_is_reported_with_the_remedy(root):
    with patch.object(Client, "change_users", side_effect=[None, Unavailable("no primary")]):
        assert re.search("no primary.*again", root("user add late --read a/ --no-password", OUTCOME_UNKNOWN).err)


def test_both_kinds_of_backup_bring_credentials_back_to_a_new_cluster_with_the_same_secret(root, node):
    adding = "user add saved --read a/ --credentials saved"
    printed = root(adding).out
    for options in ("food.backup", "etcd.db --format etcd"):
        root(f"backup {options}")
        new = Cluster(1, PORT + 3)
        new.secret_file, new.keys = node.cluster.secret_file, node.cluster.keys
        new.key_file = node.cluster.key_file
        with new:
            new.promote("n1")
            foodctl_on(new["n1"], "restore", options.split()[0])
            assert foodctl_on(new["n1"], *adding.split()).out == printed
