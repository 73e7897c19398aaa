"""etcd's usual alerts in a real Prometheus that scrapes the etcd ports of two nodes, as the handbook describes."""

from __future__ import annotations

import signal
import time
from collections import Counter
from contextlib import closing

from processes.gateway.etcd_alerts import ETCD_RULES, QUOTA, SERIES, SIZE, write_rules
from processes.gateway.prometheus import ask, prometheus, scraped
from support import handbook
from support.daemons import serving, wait_for_failover_readiness
from support.gateways import gateways
from support.marks import only_long
from support.memory import MIB
from support.waiting import HOUR_S, eventually

pytestmark = only_long

PORT, GATEWAY_PORT = 19_935, 23_806
JOB = "food-etcd"
GUIDE = handbook.section("guides/monitoring.md", "etcd's alerts and dashboards")
LATENCY_ALERTS = {"etcdGRPCRequestsSlow", "etcdHighFsyncDurations"}
SLOW_S = 0.1  # the last bucket below their thresholds


def values(query):
    return [float(found["value"][1]) for found in ask("query", query=query)["result"]]


def alerts(state="firing"):
    """Count the alerts that are in this state now, by name."""
    return Counter(alert["labels"]["alertname"] for alert in ask("alerts")["alerts"] if alert["state"] == state)


def ever_fired():
    found = ask("query", query='count_over_time(ALERTS{alertstate="firing"}[1h])')["result"]
    return {series["metric"]["alertname"] for series in found}


def use_normally(door):
    """Do what healthy clients do, which includes errors of their own and waiting. Return the longest other call."""
    durations_s = []

    def timed(call, path, **fields):
        started_s = time.monotonic()
        response = call(path, **fields)
        durations_s.append(time.monotonic() - started_s)
        return response

    timed(door.ok, "kv/put", key=b"a", value=b"1")
    timed(door.ok, "kv/range", key=b"a")
    assert timed(door.error, "kv/range", key=b"a", revision=2**40)
    assert timed(door.error, "lease/revoke", ID=1)
    with closing(door.watch(key=b"a")) as abandoned:
        next(abandoned)
    expiring, kept = (timed(door.ok, "lease/grant", TTL=ttl_s)["ID"] for ttl_s in (1, HOUR_S))
    door.call("lock/lock", name=b"lock", lease=expiring)
    door.ok("lock/lock", name=b"lock", lease=kept)
    timed(door.ok, "lease/revoke", ID=kept)
    return max(durations_s)


def assert_silent_while_healthy(doors):
    eventually("the first scrape", lambda: SIZE in scraped() and len(values(SIZE)) == 2)
    until_s, slowest_s = time.monotonic() + max(rule.for_s for rule in ETCD_RULES) + 2, 0.0
    while time.monotonic() < until_s:
        slowest_s = max(slowest_s, *map(use_normally, doors))
    assert ever_fired() <= (LATENCY_ALERTS if slowest_s > SLOW_S else set())  # true alerts on an overloaded machine
    assert {rule["health"] for group in ask("rules")["groups"] for rule in group["rules"]} == {"ok"}


def assert_guide_names_the_rules_without_series():
    without_series = {rule.name for rule in ETCD_RULES if {*SERIES.findall(rule.condition)} - scraped()}
    without_series.remove("etcdMembersDown")  # `up` is enough for it
    (sentence,) = (text for text in GUIDE.split(".") if "never fire" in text)
    assert {rule.name for rule in ETCD_RULES if rule.name in sentence} == without_series


def assert_quota_alert(door):
    def fill_to(share):
        door.ok("kv/put", key=b"large", value=bytes(int(share * MIB)))
        eventually("both sizes", lambda: len(values(f"{SIZE} > {share} * {QUOTA}")) == 2)

    fill_to(0.94)
    time.sleep(2)  # the rules are evaluated every second
    assert "etcdDatabaseQuotaLowSpace" not in alerts("pending")
    fill_to(0.96)
    eventually("the quota alert", lambda: alerts()["etcdDatabaseQuotaLowSpace"] == 2)
    eventually("the growth alert", lambda: alerts()["etcdExcessiveDatabaseGrowth"] == 2)

    def refusals_are_reported():
        assert door.error("kv/put", key=b"more", value=bytes(MIB // 10))
        return alerts()["etcdHighNumberOfFailedGRPCRequests"]

    eventually("the alert for failed requests", refusals_are_reported)
    door.ok("kv/deleterange", key=b"large")
    eventually("the quota alert ends", lambda: not alerts()["etcdDatabaseQuotaLowSpace"])


def assert_alerts_without_a_node(survivor):
    """The survivor serves, which is why the handbook disables etcdInsufficientMembers on two nodes."""
    eventually("the false alarm", lambda: alerts()["etcdInsufficientMembers"])
    eventually("the survivor leads", lambda: values("etcd_server_has_leader") == [1] and not alerts()["etcdNoLeader"])
    survivor.ok("kv/put", key=b"a", value=b"alone")
    assert {"etcdMembersDown", "FoodNodeDown"} <= {*alerts("pending"), *alerts()}


def test_etcds_alerts_are_silent_on_a_healthy_pair_and_fire_for_their_causes(tmp_path):
    with serving(2, PORT) as cluster, gateways(cluster, port=GATEWAY_PORT) as doors:
        for node in cluster:
            assert node.request("reload", settings={"quota_mib": "1"})["rc"] == 0
        targets = [door.endpoint for door in doors.values()]
        with prometheus(tmp_path, targets, write_rules(tmp_path / "etcd.yml"), job=JOB):
            assert_silent_while_healthy(doors.values())
            assert_guide_names_the_rules_without_series()

            cluster["n1"].request("demote")
            eventually("the alert on both nodes", lambda: alerts()["etcdNoLeader"] == 2)
            cluster.promote("n2")
            eventually("the alert ends", lambda: not alerts()["etcdNoLeader"])
            assert_quota_alert(doors["n1"])
            assert "etcdHighNumberOfLeaderChanges" not in ever_fired()

            for old, new in [("n2", "n1"), ("n1", "n2")] * 2:
                cluster[old].request("demote")
                cluster.promote(new)
            eventually("the alert for leader changes", lambda: alerts()["etcdHighNumberOfLeaderChanges"])

            wait_for_failover_readiness(cluster)
            cluster["n1"].kill(signal.SIGTERM)
            doors["n1"].close()
            assert_alerts_without_a_node(doors["n2"])
