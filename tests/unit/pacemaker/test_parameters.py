"""Tests that foodctl assumes the value with which the guardian runs, whatever is written where."""

import itertools
import json
import shlex

import pytest

from food.guardian.startup import last_good
from food.pacemaker.parameters import resolve
from food.shared.parameter_files import GATEWAY_SET
from food.shared.parameters import BY_NAME, CONFIG_PARAMETERS, GATEWAY_ERROR, InvalidParameter, format_value

TEXTS = ("0", "off", "None", "-1", "+2000", "02000", "2000", "2000ms", "2_000", "1e3", "INFINITY", "YES", "/a/", "::1")
SAVED = {"takeover_ms": 1000, "failover_s": 30, "witness": "/w", "fenced_leases": "/locks/", "key_file": "/k"}
NEED_OTHERS = {"etcd_cert", "etcd_key", "etcd_ca", "etcd_crl", "data_dir"}


@pytest.fixture
def base(tmp_path, monkeypatch):
    monkeypatch.setattr(last_good, "read_secret", lambda _: None)
    (tmp_path / "data.parameters").write_text(json.dumps(SAVED | {"config": {"takeover_ms": 700}}))
    return {"data_dir": str(tmp_path / "data"), "config": str(tmp_path / "food.toml")}


def test_foodctl_and_the_guardian_agree_on_every_value(base, tmp_path):
    names = sorted({*CONFIG_PARAMETERS} - NEED_OTHERS)
    for name, text, source in itertools.product(names, TEXTS, ("attribute", "args", "file")):
        (tmp_path / "food.toml").write_text(f'{name} = "{text}"' if source == "file" else "")
        written = {"attribute": {name: text}, "args": {"args": shlex.join([BY_NAME[name].option(), text])}, "file": {}}
        found = resolve("food", base | written[source])
        given = base | {"id": "food"} | ({} if source == "file" else {name: text})
        try:
            running = last_good.LastGoodParameters(given).load_and_resolve(given)
        except InvalidParameter:
            assert found.fatal and name not in found.values, (name, text, source)
        else:
            is_off = GATEWAY_ERROR in running.parameters
            expected = "" if is_off else format_value(running.parameters[name]), len(running.warnings) + is_off, []
            assert (found.values.get(name, ""), len(found.replaced), found.fatal) == expected, (name, text, source)


def test_an_invalid_value_of_the_gateway_means_its_last_good_set(base, tmp_path):
    saved = {name: BY_NAME[name].default for name in GATEWAY_SET} | {"etcd_port": 2379, "etcd_local": "open"}
    (tmp_path / "data.gateway").write_text(json.dumps(saved))
    (tmp_path / "food.toml").touch()
    found = resolve("food", base | {"etcd_port": "2380", "etcd_local": "grup", "metrics_port": "2381"})
    assert found.values == base | {"etcd_port": "2379", "etcd_local": "open"} and found.replaced


def test_a_broken_configuration_file_does_not_turn_the_takeover_off(base, tmp_path):
    (tmp_path / "food.toml").write_text("takeover_ms = ")
    found = resolve("food", base)
    assert found.values["takeover_ms"] == "700" and found.replaced


@pytest.mark.parametrize("name", ["takeover_ms", "witness", "etcd_port", "watchdog_ms"])
@pytest.mark.parametrize("raw", ["0", "off", False])
def test_the_refusal_of_off_says_how_to_turn_a_feature_off(name, raw):
    with pytest.raises(InvalidParameter) as refusal:
        BY_NAME[name].parse(raw)
    assert (f"`foodctl setup {name}=`" in str(refusal.value)) == (name != "watchdog_ms")
