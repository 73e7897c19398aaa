"""The model of a bootstrap that replaces a cluster holds, and fails without each part of its rule (M12)."""

import pytest
from support.marks import only_long

from model.checker import BOOTSTRAP, search

SCOPE = {"EPOCHS": 3, "WRITES": 2}
# By the part that is removed: the step at which the harm shows.
HARM = {
    "M12_WHOLE": "serve",
    "M12_SERVE": "serve",
    "M12_VOTE": "serve",
    "M12_RECORD": "serve",
    "M12_EPOCH": "serve",
    "M12_IDLE": "arrive",
    "M12_CANCEL": "arrive",
}


@only_long
def test_the_rule_holds():
    states, counterexample = search(BOOTSTRAP, SCOPE)
    assert not counterexample, "\n".join(map(str, counterexample))
    print(f"{states:,} states")


@only_long
@pytest.mark.parametrize("part", HARM)
def test_the_model_fails_without_a_part_of_the_rule(part):
    steps = search(BOOTSTRAP, SCOPE, without=part).counterexample
    print(*steps, sep="\n")
    assert steps and steps[-1].action == HARM[part]
