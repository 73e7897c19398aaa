"""Tests for parameter parsing, validation and error messages (food/shared/parameters.py)."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

from food.shared import parameters as settings
from food.shared.net.addresses import is_numeric_address
from food.shared.parameters import InvalidParameter


def settle(config: dict[str, Any] | None = None, **arguments: Any) -> dict[str, Any]:
    return settings.resolve_parameters({"id": "food", **arguments}, config or {})


def test_defaults() -> None:
    found = settle()
    assert (found["port"], found["watchdog_ms"], found["isolation_ms"], found["degraded"]) == (9999, 1500, 1500, False)
    assert (found["run_dir"], found["data_dir"]) == ("/run/food/food", "/var/lib/food/food")


def test_file_overrides_default_and_command_line_overrides_file() -> None:
    found = settle({"port": 7000, "watchdog_ms": 2000}, port="8000")
    assert (found["port"], found["watchdog_ms"]) == (8000, 2000)


def test_client_addresses_are_stripped_and_deduplicated() -> None:
    assert settle(client_addresses="10.0.0.9, fd00::9,10.0.0.9")["client_addresses"] == "10.0.0.9,fd00::9"


def test_host_names_are_normalized_and_deduplicated() -> None:
    assert settings.host_names("etcd_hosts", "Food.example, n1,food.example") == "food.example,n1"


def test_an_empty_value_counts_as_unset() -> None:
    assert settle({"port": 7000}, port="")["port"] == 7000


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("port", "0", "1 to 65533"),
        ("port", "65534", "1 to 65533"),
        ("port", "9e3", "whole number"),
        ("port", "9" * 5000, "whole number"),
        ("watchdog_ms", "299", "300 to 600000 ms"),
        ("quota_mib", "0", "1 to 16777216 MiB"),
        ("etcd_progress_s", "0", "1 to 86400 s"),
        ("etcd_progress_s", "5s", "1 to 86400 s"),
        ("history_mib", "7", "8 to 16777216 MiB"),
        ("watchdog_ms", "-1", "whole number"),
        ("quota_mib", "2G", " 2048"),
        ("history_mib", " 0.5 GiB", " 512"),
        ("isolation_ms", "1.5s", " 1500"),
        ("etcd_progress_s", "10min", " 600"),
        ("degraded", "maybe", "true or false"),
        ("log_level", "loud", "one of debug"),
        ("address", "n1.example", "numeric"),
        ("address", "10.0.0.256", "numeric"),
        ("client_addresses", "vip.example", "numeric"),
        ("client_addresses", "10.0.0.1,,10.0.0.2", "commas"),
        ("client_addresses", "0.0.0.0", "list each address"),
        ("fenced_leases", "/service/,", "1 to 16 key prefixes"),
        ("fenced_leases", "/" * 257, "1 to 256 bytes"),
        ("fenced_leases", ",".join("abcdefghijklmnopq"), "1 to 16 key prefixes"),
        ("fenced_leases", "/service/*", "without *"),
        ("fenced_leases", "/service/ /locks/", "/a/,/b/"),
        ("fenced_leases", "[/service/]", "without brackets"),
        ("fenced_leases", "/a/,'/b/'", "or quotes"),
        ("fenced_leases", "True", "such as /service/"),
        ("data_dir", "data", "absolute path"),
        ("user", "a b", "without spaces"),
        ("id", "../etc", "without /"),
        ("id", "x" * 65, "at most 64 bytes"),
        ("run_dir", "/" + "x" * 100, "too long"),
        ("etcd_cert", "/node.pem", "etcd_key"),
    ],
)
def test_refusals_name_the_parameter_and_the_limit(name: str, value: str, words: str) -> None:
    with pytest.raises(InvalidParameter) as refused:
        settle({}, **{name: value})
    assert name in str(refused.value) and words in str(refused.value)


def test_a_file_takes_the_types_of_toml() -> None:
    assert settle(settings.parse_config("port = 7000\ndegraded = true\n"))["degraded"] is True
    with pytest.raises(InvalidParameter, match="port"):
        settle(settings.parse_config("port = true\n"))


def test_leading_zeros_are_ignored_without_truncating() -> None:
    assert settle({}, port="000000000000009999")["port"] == 9999
    with pytest.raises(InvalidParameter, match="port"):
        settle({}, port="0000000099990")


@pytest.mark.parametrize(
    "text",
    ["prot = 1", 'id = "food"', "port = ", "[a]\nport = 1", "port = " + "9" * 5_000, "port = " + "[" * 20_000],
    ids=lambda text: text[:20],
)
def test_a_file_with_other_names_or_no_toml_is_refused(text: str) -> None:
    with pytest.raises(InvalidParameter, match="configuration file"):
        settings.parse_config(text)


def test_arguments() -> None:
    values, switches = settings.parse_arguments(["--id", "a", "--watchdog-ms=900", "--check", "--id", "b"])
    assert (values, switches) == ({"id": "b", "watchdog_ms": "900"}, {"check"})
    with pytest.raises(InvalidParameter, match="needs a value"):
        settings.parse_arguments(["--port"])
    with pytest.raises(InvalidParameter, match="not an option"):
        settings.parse_arguments(["port"])


def test_addresses() -> None:
    good = ["10.0.0.1", "fd00::1", "::1", "fe80::1"]
    bad = ["n1", "10.0.0", "10.0.0.1.2", "1.2.3.x", "", "fd00::zz"]
    assert [is_numeric_address(text) for text in good + bad] == [True] * 4 + [False] * 6


def test_importing_guardian_and_settings_stays_cheap() -> None:
    """Every start and every stop waits for these imports."""
    code = "import sys, food.guardian.__main__; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    heavy = {"zmq", "msgpack", "argparse", "logging", "subprocess", "tomllib", "asyncio", "typing", "dataclasses"}
    code = "import sys; print(*sys.modules)"
    already = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not (heavy & set(done.stdout.split())) - set(already.stdout.split())


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"etcd_local": "closed"}, "open, group, certificate"),
        ({"etcd_local": "certificate"}, "etcd_local=certificate needs"),
        ({"etcd_crl": "/etc/food/crl.pem"}, "etcd_crl needs"),
        ({"metrics_port": "10001"}, "metrics_port.*uses"),
        ({"metrics_port": "2379", "etcd_port": "2379"}, "metrics_port.*uses"),
        *(({"etcd_hosts": hosts}, "etcd_hosts") for hosts in ("a:2379", "*", "a,,b", "-a", "a b")),
    ],
)
def test_access_parameters_are_validated(given: dict[str, str], text: str) -> None:
    with pytest.raises(InvalidParameter, match=text):
        settle(given)


RELEASED_ORDER = (
    "port address client_addresses etcd_port etcd_local etcd_hosts etcd_cert etcd_key etcd_ca etcd_crl etcd_tls12"
    " etcd_progress_s metrics_port data_dir key_file plaintext user watchdog_ms isolation_ms failover_s"
    " fenced_leases witness takeover_ms quota_mib history_mib degraded log_level external config args daemon"
)


def test_released_parameters_keep_their_order() -> None:
    """After a reordering, the upgraded agent would see another command line, and restart the running instance."""
    released = RELEASED_ORDER.split()
    assert [parameter.name for parameter in settings.PARAMETERS if parameter.name in released] == released


def test_every_declaration_is_consistent() -> None:
    assert len({parameter.name for parameter in settings.PARAMETERS}) == len(settings.PARAMETERS)
    for parameter in settings.PARAMETERS:
        if parameter.default is not None:
            assert parameter.check(parameter.name, parameter.default_text()) == parameter.default
            assert not parameter.if_unset, parameter.name


def test_args_is_only_a_resource_parameter() -> None:
    with pytest.raises(InvalidParameter, match="not an option"):
        settings.parse_arguments(["--args=x"])
    with pytest.raises(InvalidParameter, match="may set only"):
        settings.parse_config('args = "x"')
