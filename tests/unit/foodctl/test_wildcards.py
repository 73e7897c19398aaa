"""foodctl warns that `*` is not a wildcard, wherever a prefix is typed."""

import pytest
from support.foodctl import Foodctl

from food.client.errors import Unavailable

LINES = [
    "role grant app readwrite {} --prefix",
    "role grant app readwrite {}",
    "role grant app readwrite {} --from-key",
    "role revoke app {} --prefix",
    "get {} --prefix",
    "del {} --prefix",
    "list {}",
    "watch {}",
    "restore absent.backup --without other --without {}",
    "check-backup absent.backup --without {}",
]


@pytest.fixture
def warnings(monkeypatch, tmp_path):
    """Run a command line without a cluster, and count its warnings of wildcards."""

    def no_cluster(*_):
        raise Unavailable("the test has no cluster")

    def count(line):
        result = Foodctl()(*line.split())
        assert result.code in (3, 6)
        return result.err.count("wildcard")

    monkeypatch.setattr("food.foodctl.interface.find_target", no_cluster)
    monkeypatch.chdir(tmp_path)
    return count


@pytest.mark.parametrize("line", LINES)
def test_a_star_in_a_prefix_gets_one_warning(warnings, line):
    assert [warnings(line.format(prefix)) for prefix in ("app/*", "*", "app/*/x", "app/")] == [1, 1, 1, 0]


@pytest.mark.parametrize("line", ["get a*", "del a*", "put a* v*", "watch a* --exact"])
def test_a_star_in_a_single_key_gets_none(warnings, line):
    assert warnings(line) == 0
