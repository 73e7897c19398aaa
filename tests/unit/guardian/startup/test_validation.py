"""Tests that validate-all and a start apply the same checks to hand-written parameters and files."""

from __future__ import annotations

import errno
import json
import os
import pwd
import re
import shutil
import tempfile
from pathlib import Path

import pytest
from support.certificates import issue
from support.fake_cli import write_secret
from support.text_encodings import FORMS

from food.guardian.guardian import Guardian
from food.guardian.startup import validation
from food.guardian.startup.last_good import LastGoodParameters
from food.guardian.startup.preflight import StartRefused, refuse_on_os_error
from food.guardian.startup.store_location import check_location
from food.guardian.startup.validation import validate, validate_without_host
from food.shared import unit_options
from food.shared.parameters import CONFIG_PARAMETERS, InvalidParameter
from food.shared.security.encryption_keys import INSECURE, KeyUnusable
from food.shared.security.witness_file import SKIP_WITNESS_VARIABLE

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to run the daemon as another user")


@pytest.fixture
def given(tmp_path, monkeypatch):
    """Return a factory for command-line parameters. Its `config` and `unit` are the contents of those files."""
    monkeypatch.setattr(unit_options, "PATH", f"{tmp_path}/food@{{}}")
    usual = {"id": "food", "run_dir": "/nowhere/run", "data_dir": f"{tmp_path}/data"}
    usual |= {"user": pwd.getpwuid(os.geteuid()).pw_name, "key_file": str(write_secret(tmp_path / "secret"))}

    def make(config=None, unit=None, **more):
        if config is not None:
            (tmp_path / "food.toml").write_bytes(config)
            more["config"] = f"{tmp_path}/food.toml"
        if unit is not None:
            (tmp_path / "food@food").write_bytes(unit)
        return usual | more

    return make


def accepted(given):
    """Assert that validate-all and a start accept `given`, and return the resolved parameters."""
    validate(given)
    guardian = Guardian(given, foreground=True)
    assert not guardian.parameter_conditions
    return guardian.parameters


def refusal(given):
    texts = []
    for check in (validate, lambda given: Guardian(given, foreground=True)):
        with pytest.raises((InvalidParameter, StartRefused)) as caught:
            check(given)
        texts.append((str(caught.value), getattr(caught.value, "status", None)))
    assert texts[0][0].endswith(texts[1][0]) and texts[0][1] == texts[1][1]
    return texts[1][0]


def gateway_refusal(given):
    """Assert that validate-all refuses `given`, and that a start leaves the gateway off. Return the reason."""
    with pytest.raises(InvalidParameter) as caught:
        validate(given)
    guardian = Guardian(given, foreground=True)
    assert not guardian.gateway_settings.in_effect and str(caught.value) in guardian.conditions()[0].text
    return str(caught.value)


@pytest.mark.parametrize("name", CONFIG_PARAMETERS)
def test_an_empty_value_in_the_configuration_file_means_unset(given, name):
    assert accepted(given(f'{name} = ""\n'.encode())) == accepted(given())


@pytest.mark.parametrize("content", [None, "not a witness file"])
@pytest.mark.parametrize("source", ["resource", "config", "unit"])
def test_a_bad_witness_file_fails_validation_but_neither_a_start_nor_foodctl(
    given, tmp_path, monkeypatch, source, content
):
    path = tmp_path / "witness"
    if content:
        path.write_text(content)
    options = f"--witness {path} --user {given()['user']} --data-dir {tmp_path}/data --plaintext {INSECURE}"
    parameters = {
        "resource": given(witness=str(path)),
        "config": given(f'witness = "{path}"'.encode()),
        "unit": given(unit=f'FOOD_OPTIONS="{options}"'.encode(), external="true"),
    }[source]
    with pytest.raises(KeyUnusable, match=str(path)):
        validate(parameters)
    Guardian(parameters, foreground=True)
    monkeypatch.setenv(SKIP_WITNESS_VARIABLE, "1")
    validate(parameters)


def test_validation_without_the_host_reads_no_file(given):
    validate_without_host(given(key_file="/absent", witness="/absent", user="absent", address="192.0.2.7"))
    validate_without_host(given(etcd_cert="/absent") | {"config": "/absent"})  # the file may name the key
    for wrong in ({"port": "many"}, {"etcd_cert": "/absent"}, {"config": "/absent", "port": "many"}):
        with pytest.raises(InvalidParameter):
            validate_without_host(given() | wrong)


@pytest.mark.parametrize("form", FORMS)
def test_the_configuration_file_is_read_however_it_was_saved(given, form):
    found = accepted(given(FORMS[form]('port = 10002\n# für n1\nlog_level = "debug"\n')))
    assert (found["port"], found["log_level"]) == (10002, "debug")


@pytest.mark.parametrize(
    ("config", "words"),
    [
        ("port = 10002\n# für n1\n".encode("latin-1"), "line 2 is not UTF-8"),
        (b'data-dir = "/srv"\n', "data_dir?"),
        ("port =\u00a010002\n".encode(), "no-break"),
        (b"Port = 10002\n", "port?"),
        (b"[food]\nport = 10002\n", "section 'food'"),
        (b"data_dir = /srv\n", 'data_dir = "/srv/food"'),
        pytest.param(b"port = " + b"[" * 20_000, "nested", id="nested"),
        pytest.param(b"#" * (2**20 + 1), "1 MiB", id="large"),
    ],
)
def test_a_wrong_configuration_file_is_refused_by_both_with_its_cause(given, config, words):
    assert words in refusal(given(config))


def test_parameters_are_validated_together_wherever_each_is_set(given):
    assert "2378 to 2380" in gateway_refusal(given(b"port = 2378\n", etcd_port="2379"))
    split = given(b'port = 20000\netcd_key = "/k"\netcd_ca = "/a"\n', etcd_cert="/c", etcd_port="10001")
    assert Guardian(split, foreground=True).parameters["etcd_key"] == "/k"


def test_a_data_directory_that_cannot_be_used_is_refused_by_both(given):
    assert "not a directory" in refusal(given(data_dir="/etc/passwd"))
    assert "Not a directory" in refusal(given(data_dir="/etc/passwd/food"))


def test_a_store_that_was_left_behind_is_found_by_both(given, tmp_path, monkeypatch):
    monkeypatch.setattr(validation, "location_file", lambda *_: f"{tmp_path}/place")
    (tmp_path / "food.db").touch()
    (tmp_path / "place").write_text(json.dumps({"data_dir": str(tmp_path), "mount": "/"}))
    assert f"is in {tmp_path}" in refusal(given())


@as_root
def test_what_the_daemons_user_cannot_have_is_refused_by_both(given, monkeypatch):
    assert "not food's" in refusal(given(user="nobody", data_dir="/etc"))
    monkeypatch.setattr(validation, "FIRST_FREE_PORT", "/nowhere")
    assert re.search(r"port is 443.*1024", refusal(given(user="nobody", port="443")))
    with pytest.raises(InvalidParameter, match=r"etcd_port is 443.*1024"):
        validate(given(user="nobody", etcd_port="443"))
    Guardian(given(user="nobody", etcd_port="443"), foreground=True)  # only the gateway fails
    assert accepted(given(port="443"))["port"] == 443, "root may"


def test_an_address_of_another_machine_does_not_pass(given):
    validate(given(address="127.0.0.1"))
    with pytest.raises(InvalidParameter, match=r"192\.0\.2\.7"):
        validate(given(address="192.0.2.7"))


def test_options_that_systemd_would_drop_are_refused_by_both(given):
    assert "food@food: line 1" in refusal(given(unit=b"port=10002\n", external="true"))
    assert accepted(given(unit=b"port=10002\n")), "without external=true, nobody reads that file"
    with pytest.raises(InvalidParameter, match=r"port.*'many'"):
        validate(given(unit=b'FOOD_OPTIONS="--port many"\n', external="true"))
    with pytest.raises(InvalidParameter, match="--forground"):
        validate(given(unit=b'FOOD_OPTIONS="--forground"\n', external="true"))


@pytest.mark.parametrize(
    "unit",
    [
        b'PORT=10002\nFOOD_OPTIONS="--port 10002"\n',
        b'export FOOD_OPTIONS="--port 10002"\n',
        'FOOD_OPTIONS="--port 10002"\n'.encode("utf-16"),
        pytest.param(b"#" * (2**20 + 1), id="large"),
    ],
)
def test_node_with_a_store_starts_despite_ignored_unit_options_and_reports_them(given, tmp_path, unit):
    external = given(unit=unit, external="true", watchdog_ms="2s")
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "food.db").touch()
    guardian = Guardian(external, foreground=True)
    other, told = map(str, guardian.start_check._conditions(external, guardian.parameters))
    assert "watchdog_ms" in other and "would not start" not in told
    with pytest.raises(InvalidParameter) as caught:
        validate(given(external="true"))
    assert str(caught.value).endswith(told) and told.startswith("/etc/default/food@food: ")


@as_root
def test_the_certificates_are_checked_as_the_user_that_loads_them(given, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        directory = Path(name)
        directory.chmod(0o755)
        issue(directory, "127.0.0.1")
        # The user nobody may be unable to reach this checkout and this Python, so it changes user after the imports.
        code = "from food.gateway.listen import local_users, revocation, tls; import food.gateway.__main__ as m, os"
        code += "; m.options(); m.find_spec = bool; os.setuid(65534)"  # argparse imports modules late
        start_child = validation.start_child

        def late_change(argv, owner, stderr, prepare):
            assert owner.uid == 65534
            late = argv[argv.index("-c") + 1].replace("from food", f"{code}; from food")
            argv = [late if "from food" in word else word for word in argv]
            return start_child(argv, validation.Owner("root", None, None), stderr, prepare)

        monkeypatch.setattr(validation, "start_child", late_change)
        files = {"etcd_cert": f"{name}/node.pem", "etcd_key": f"{name}/node.key", "etcd_ca": f"{name}/ca.pem"}
        parameters = given(user="nobody", etcd_port="2379", **files)
        with pytest.raises(StartRefused, match=f"{name}/node.key.*chown nobody") as caught:
            validate(parameters)
        assert caught.value.status == 2
        assert Guardian(parameters, foreground=True), "the store starts, and the gateway reports the same fault"
        shutil.chown(directory / "node.key", 65534)
        validate(parameters)


# --- The files that food writes itself, after somebody has edited them ---


def test_damaged_location_file_does_not_allow_a_new_store(tmp_path):
    (tmp_path / "place").write_text('{"data_dir": "/srv/food",}')
    with pytest.raises(InvalidParameter, match=r"place.*damaged"):
        check_location(f"{tmp_path}/place", str(tmp_path))
    (tmp_path / "food.db").touch()
    check_location(f"{tmp_path}/place", str(tmp_path))


@pytest.mark.parametrize("form", FORMS)
def test_last_good_values_and_location_are_read_however_they_were_saved(given, tmp_path, form):
    (tmp_path / "data.parameters").write_bytes(FORMS[form]('{"watchdog_ms": 2000,\n"of a newer food": 1}\n'))
    wrong = given(watchdog_ms="2s")
    assert LastGoodParameters(wrong).load_and_resolve(wrong).parameters["watchdog_ms"] == 2000
    (tmp_path / "food.db").touch()
    (tmp_path / "place").write_bytes(FORMS[form](json.dumps({"data_dir": str(tmp_path)}, indent=1) + "\n"))
    with pytest.raises(InvalidParameter, match="has no store"):
        check_location(f"{tmp_path}/place", f"{tmp_path}/data")


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS])
def test_a_file_system_that_has_failed_is_named_with_the_remedy(number):
    with (
        pytest.raises(StartRefused, match=r"/var/lib/food.*dmesg"),
        refuse_on_os_error("/var/lib/food"),
    ):
        raise OSError(number, os.strerror(number))
