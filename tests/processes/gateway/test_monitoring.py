"""deploy/monitoring with a real Prometheus: it reads every metric, and each alert fires for its cause alone."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from processes.gateway.prometheus import RULES, ask, prometheus, scraped
from support.certificates import issue
from support.daemons import Cluster
from support.gateways import Gateway, gateways, tls_options
from support.marks import only_long
from support.paths import ROOT
from support.waiting import eventually

from food.conditions.catalog import Code

DASHBOARD = ROOT / "deploy" / "monitoring" / "dashboard.json"
PORT, METRICS_PORT = 19_940, 23_797

# Metrics of a healthy primary, in the notation of promtool: a first value, its step, and how often.
HEALTHY = {
    "up": "1x40",
    "food_up": "1x40",
    "food_primary": "1x40",
    "food_primary_known": "1x40",
    "food_members": "3x40",
    "food_members_in_sync": "3x40",
    "food_members_differing": "0x40",
    "food_alone": "0x40",
    "food_failover_ready": "1x40",
    "food_takeover_ready": "1x40",
    'food_trouble{node="n1"}': "0x40",
    "food_no_space": "0x40",
    "food_size_bytes": "79x40",
    "food_quota_bytes": "100x40",
    "food_full": "0x40",
    "food_importing": "0x40",
    "food_epoch": "7+1x40",  # planned moves
    "food_unplanned_promotions": "3x40",
    "food_etcd_certificate_renewal_timestamp_seconds": "9999x40",
    "food_failures_total": "2x40",
    'food_refused_connections{reason="silent"}': "1x40",
    "food_saves_total": "0+60x40",
    "food_save_seconds_total": "0+0.6x40",
    'food_commit_duration_seconds_bucket{le="0.256"}': "0+100x40",
    'food_commit_duration_seconds_bucket{le="1.024"}': "0+100x40",
    'food_commit_duration_seconds_bucket{le="+Inf"}': "0+100x40",
}
CAUSES = {
    "FoodNobodyServes": {"food_primary_known": "0x40"},
    "FoodWritesWait": {'food_trouble{kind="writes"}': "_x28 1x12"},
    "FoodTrouble": {'food_trouble{kind="guardian"}': "1x40"},
    "FoodBackupMissing": {'food_trouble{kind="backup"}': "1x40"},
    "FoodNearLimit": {'food_trouble{kind="limits"}': "1x40"},
    "FoodNodeDown": {"food_up": "0x40"},
    "FoodFailed": {"food_failures_total": "2x20 3x20"},
    "FoodOnOneDisk": {"food_alone": "1x40"},
    "FoodNoFailover": {"food_failover_ready": "0x40", "food_takeover_ready": "0x40"},
    "FoodNoTakeover": {"food_takeover_ready": "0x40"},
    "FoodMembersMissing": {"food_members_in_sync": "2x40"},
    "FoodStateDiffers": {"food_members_differing": "1x40"},
    "FoodNoSpace": {"food_no_space": "1x40"},
    "FoodNearlyFull": {"food_size_bytes": "80x40"},
    "FoodFull": {"food_size_bytes": "99x40", "food_full": "1x40"},
    "FoodImportUnfinished": {"food_importing": "1x40"},
    "FoodCertificateExpires": {"food_etcd_certificate_renewal_timestamp_seconds": "60x40"},
    "FoodSlowDisk": {"food_save_seconds_total": "0+9x40"},
    "FoodSlowLink": {'food_trouble{kind="slow_link"}': "1x40"},
    "FoodSlowCommits": {'food_commit_duration_seconds_bucket{le="0.256"}': "0+95x40"},
    "FoodFailsOver": {"food_unplanned_promotions": "4x40"},
    "FoodRefusesClients": {'food_refused_connections{reason="key not admitted"}': "1x40"},
}


def promtool(*arguments: str | Path) -> str:
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def series(values: dict[str, str], cluster: str, node: str = "n1") -> list[dict[str, str]]:
    """Return one node's metrics as input series for promtool."""
    found = []
    for name, value in values.items():
        metric, _, labels = name.rstrip("}").partition("{")
        of_node = ", ".join(filter(None, [f'job="food", instance="{cluster}-{node}", cluster="{cluster}"', labels]))
        found.append({"series": f"{metric}{{{of_node}}}", "values": value})
    return found


def test_each_alert_fires_for_its_cause_alone(tmp_path: Path) -> None:
    """Each cause has a cluster of its own, named after its alert. The other clusters must not hide it."""
    given = series(HEALTHY, "healthy") + series({"up": "0x40"}, "unreachable")
    given += series(HEALTHY, "FoodTwoPrimaries") + series(HEALTHY, "FoodTwoPrimaries", "n2")
    given += [one for alert, change in CAUSES.items() for one in series(HEALTHY | change, alert)]
    wanted = [(alert, alert) for alert in (*CAUSES, "FoodTwoPrimaries")]
    wanted += [("FoodNobodyServes", "unreachable"), ("FoodNodeDown", "unreachable")]
    assert {alert for alert, _ in wanted} == {*re.findall(r"alert: (\w+)", RULES.read_text())}
    test = {
        "expr": 'count by (alertname, cluster) (ALERTS{alertstate="firing"})',
        "eval_time": "30m",
        "exp_samples": [{"labels": f'{{alertname="{alert}", cluster="{name}"}}', "value": 1} for alert, name in wanted],
    }
    tests = [{"interval": "1m", "input_series": given, "promql_expr_test": [test]}]
    cases = tmp_path / "cases.yml"  # JSON is YAML
    cases.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    promtool("test", "rules", cases)


@contextmanager
def started(*options: str) -> Iterator[tuple[Cluster, dict[str, Gateway]]]:
    cluster = Cluster(3, PORT)
    for node in cluster.nodes.values():
        node.more_settings = {"takeover_ms": 1_000}  # some metrics exist only with it
    with cluster:
        cluster.promote("n1")
        cluster["n1"].request("demote")
        cluster.promote("n2")  # so that there is a failover to report
        with gateways(cluster, *options) as doors:
            yield cluster, doors


def no_failover() -> list[str]:
    """Return the summary of each FoodNoFailover alert, whether pending or firing."""
    alerts = ask("alerts")["alerts"]
    return [alert["annotations"]["summary"] for alert in alerts if alert["labels"]["alertname"] == "FoodNoFailover"]


@only_long
def test_prometheus_reads_every_metric_and_the_dashboard_finds_them(tmp_path: Path) -> None:
    """Prometheus scrapes metrics_port, while access to the etcd port is restricted."""
    issue(tmp_path, "127.0.0.1")
    with started("--local=group", f"--metrics-port={METRICS_PORT}", *tls_options(tmp_path)) as (cluster, doors):
        doors["n2"].ok("kv/put", key=b"a", value=b"1")
        eventually("the history", lambda: "food_promotion_unserved_seconds" in doors["n1"].get("/metrics")[1])
        eventually(
            "a write is counted", lambda: re.search(r"^food_writes_total [1-9]", doors["n2"].get("/metrics")[1], re.M)
        )
        page = doors["n2"].get("/metrics")[1]
        for histogram, counter in (("commit", "writes"), ("disk_sync", "saves")):
            counted = re.search(rf'^food_{histogram}_duration_seconds_bucket{{le="8.192"}} (.*)', page, re.M)[1]
            assert f"\nfood_{counter}_total {counted}\n" in page
        given = set(re.findall(r"^(food_\w+)", doors["n1"].get("/metrics")[1], re.M))
        given.discard("food_condition")  # it has samples only while a condition lasts, as one may after the failover
        with prometheus(tmp_path, [f"{door.address}:{METRICS_PORT}" for door in doors.values()]):
            wanted = given.union(*(re.findall(r"\bfood_\w+", path.read_text()) for path in (RULES, DASHBOARD)))
            eventually(f"Prometheus has all of {sorted(wanted)}", lambda: wanted <= scraped())
            for panel in json.loads(DASHBOARD.read_text())["panels"]:
                for target in panel["targets"]:
                    own, other = (target["expr"].replace("$cluster", name) for name in ("", "another"))
                    eventually(f"data for {own}", lambda own=own: ask("query", query=own)["result"])
                    assert not ask("query", query=other)["result"]
            alerts = ask("alerts")["alerts"]
            assert [alert for alert in alerts if alert["state"] == "firing"] == []

            eventually("no alert says that a failover would fail", lambda: not no_failover())
            cluster["n3"].kill()
            words = "n1", "n2", Code.BLOCKED_NO_MAJORITY(causes="n3").text
            eventually(
                "one alert says why", lambda: [all(word in one for word in words) for one in no_failover()] == [True]
            )
            cluster["n3"].start()
            eventually("the alert ends", lambda: not no_failover())
