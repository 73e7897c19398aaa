"""Tests that the daemon's requests are retried until Pacemaker accepts them, and that failures are reported."""

from __future__ import annotations

import pytest
from support.marks import plain_cases
from unit.guardian.guardians import Guardians

from food.guardian.controllers.base import RETRY_S_MAX

TEXTS = {"food-state": "in sync", "food-store": "a, start 3"}
SET = {("n1", name): text for name, text in TEXTS.items()}


@plain_cases(1)
@pytest.mark.parametrize(("kind", "words"), [("set_score", "score"), ("set_attribute", "attributes")])
def test_a_cli_tool_that_keeps_failing_is_named_until_it_works(kind, words):
    guardians = Guardians(1)
    reconciler, guardians.failing = guardians.of["n1"], {kind}
    reconciler.request_attributes(2, TEXTS)
    assert not guardians.run(0.2).of["n1"].cib_update_error(), "one failure is nothing unusual"
    guardians.run(120.0)
    assert words in reconciler.cib_update_error() and "tool: broken" in reconciler.cib_update_error()
    guardians.failing = set()
    guardians.run(RETRY_S_MAX + 2)
    assert (guardians.scores, guardians.attributes, reconciler.cib_update_error()) == ({"n1": 1000}, SET, "")


def test_an_attribute_that_always_fails_blocks_no_other():
    guardians = Guardians(1)
    guardians.failing = {"set_attribute food-state"}
    guardians.of["n1"].request_attributes(2, TEXTS)
    assert guardians.run(10.0).attributes == {("n1", "food-store"): "a, start 3"}
    assert not guardians.of["n1"].cib_update_error()
    assert "tool: broken" in guardians.of["n1"].attributes.persistent_error(essential=False)


@pytest.mark.parametrize("name", ["food-store", "food-ended"])
def test_a_failing_attribute_that_a_takeover_needs_blocks_it(name):
    guardians = Guardians(1)
    guardians.failing = {f"set_attribute {name}"}
    guardians.of["n1"].request_attributes(2, TEXTS | {name: "a, start 3"})
    assert "tool: broken" in guardians.run(10.0).of["n1"].cib_update_error()


@pytest.mark.parametrize("failing_s", [20.0, 23.0, 26.0])
def test_a_failing_informative_attribute_does_not_delay_the_news_of_a_death(failing_s):
    guardians = Guardians(1)
    reconciler, guardians.failing = guardians.of["n1"], {"set_attribute food-state"}
    reconciler.request_attributes(2, TEXTS, {"food-store": "a, start 3, ended"})
    reconciler.daemon_died("killed", guardians.run(failing_s).now)
    assert guardians.run(0.5).attributes == {("n1", "food-store"): "a, start 3, ended"}


def test_attributes_wait_until_their_names_are_persisted_but_exit_attributes_do_not():
    guardians = Guardians(1)
    reconciler = guardians.of["n1"]
    reconciler.request_attributes(2, TEXTS, {"food-store": "a, start 3, ended"})
    reconciler.attributes.on_persist_failed(TEXTS, "no space", 0.0)
    assert not guardians.run(20.0).attributes
    assert reconciler.attributes.must_retry_persist(guardians.now)
    reconciler.daemon_died("killed", guardians.now)
    assert guardians.run(0.5).attributes == {("n1", "food-store"): "a, start 3, ended"}
