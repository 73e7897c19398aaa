"""What an operator can learn from the logs of real daemons."""

import re

from support.daemons import Cluster, client, report, wait_for_same_state
from support.marks import only_long
from support.paths import SUPPORT
from support.waiting import eventually

PORT = 19_560


def assert_logged_in_order(path, *patterns):
    """Wait until the log has a line for each pattern, in this order. A pattern starts with the severity."""
    lines = (pattern.replace(": ", ": food daemon: ", 1) for pattern in patterns)
    expected = re.compile(r"(?s:.*?)".join(rf"\] {line}" for line in lines))
    try:
        eventually(f"the log has {patterns}", lambda: expected.search(path.read_text()))
    except AssertionError as error:
        error.add_note(path.read_text())
        raise


@only_long
def test_debug_log_traces_a_promotion_and_a_catch_up(tmp_path):
    cluster = Cluster(3, PORT, [str(SUPPORT / "small_limits.py")], log_level="debug")
    for node in cluster:
        (tmp_path / node.name).mkdir()
        node.environment["FOOD_LOG_DIRECTORY"] = str(tmp_path / node.name)
    n1_log, n3_log = tmp_path / "n1/food.log", tmp_path / "n3/food.log"
    with cluster:
        cluster.promote("n1")
        assert_logged_in_order(
            n1_log,
            "notice: promote requested",
            "debug: promotion: polling",
            "debug: promotion: n[23] answered",
            "debug: promotion: requesting promises.*epoch 1",
            "debug: promotion: n[23] promised epoch 1",
            "notice: election won.*epoch 1",
            "notice: role: .*primary",
        )

        def restart_n3_after(writes):
            wait_for_same_state(cluster)
            cluster["n3"].kill()
            n3_log.write_text("")
            with client(cluster, "n1") as writer:
                for number in range(writes):
                    writer.put(b"key %d" % number, b"x" * 100)
            cluster["n3"].start()

        restart_n3_after(5)
        assert_logged_in_order(
            n3_log,
            "notice: following primary n1",
            "debug: catch-up: requesting entries.*n1",
            "debug: catch-up: received entries.*n1.* 0 behind",
        )
        assert_logged_in_order(n1_log, "debug: catch-up: sending entries.*n3")

        restart_n3_after(200)  # more than the primary keeps in its log
        assert_logged_in_order(
            n3_log,
            "debug: catch-up: requesting entries.*n1",
            "notice: catch-up: receiving a snapshot.*n1",
            "notice: catch-up: installed a snapshot.* 200 keys",
        )
        assert_logged_in_order(n1_log, "debug: catch-up: sending a snapshot.*n3")


@only_long
def test_history_that_does_not_fit_is_reported_once_per_reload(tmp_path):
    log = tmp_path / "food.log"
    with Cluster(1, PORT, environment={"FOOD_LOG_DIRECTORY": str(tmp_path)}, log_level="warning") as cluster:
        cluster.promote("n1")
        for wanted in ("8", "16777215", "16777216"):
            assert cluster["n1"].request("reload", settings={"history_mib": wanted})["rc"] == 0
            eventually("the reload", lambda wanted=wanted: cluster["n1"].settings.get("history_mib") == int(wanted))
        assert_logged_in_order(log, "warning: history_mib is 16777216")
        with client(cluster) as writer:  # enough bytes to make the daemon share out its memory again
            for _ in range(20):
                writer.put(b"key", b"x" * 1_000_000)
        assert report(cluster["n1"])
    assert re.findall(r"history_mib is (\d+)", log.read_text()) == ["16777215", "16777216"]
    assert " notice: " not in log.read_text()
