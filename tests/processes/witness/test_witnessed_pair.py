"""Two real daemons with a real witness."""

import signal

from support.daemons import client, report, serving, wait_for_failover_readiness, why
from support.marks import only_long
from support.waiting import eventually
from support.witness import WitnessHost, guardian_packet

from food.conditions.catalog import Code
from food.witness.directory import Directory

PORT, WITNESS_PORT = 19_474, 19_478


def use(pair, file):
    """Give both nodes this witness file, or none, and wait until the pair uses it."""
    for node in pair:
        node.witness = file and guardian_packet(file)
        node.send(witness=node.witness)
    wanted = file and file.id
    eventually("the witness", lambda: all(report(node, True).get("witness") == wanted for node in pair))
    wait_for_failover_readiness(pair)


def test_after_both_daemons_died_the_one_that_claims_serves_and_the_other_is_refused():
    with WitnessHost(WITNESS_PORT) as host, serving(2, PORT) as pair:
        use(pair, *host.add("a"))
        with client(pair) as food:
            food.put("lamp", "on")
        for node in pair:
            node.kill()
        attribute = pair["n2"].store_attribute
        pair["n2"].start()
        pair.promote("n2")
        with client(pair, "n2") as food:
            assert food.get("lamp").text == "on" and food.put("lamp", "off")
        assert host.records()["a"].claimant_node == "n2"
        pair["n2"].kill()
        pair["n2"].store_attribute = attribute  # so that Pacemaker shows it as ended
        pair["n1"].start()
        eventually("the refusal", lambda: why(pair["n1"]).code is Code.WITNESS_REFUSES)
        assert pair["n1"].score is None


@only_long
def test_a_failover_waits_for_the_witness_and_a_clean_stop_does_not():
    with WitnessHost(WITNESS_PORT) as host, serving(2, PORT) as pair, client(pair) as food:
        first, second = host.add("a", "b")
        use(pair, first)
        host.stop()
        pair["n2"].kill(signal.SIGTERM)
        food.put("lamp", "on")
        pair["n2"].start()
        host.start()
        use(pair, second)
        host.stop()
        pair["n1"].kill()
        eventually("the wait", lambda: why(pair["n2"]).code is Code.WITNESS_UNREACHABLE)
        host.start()
        pair.promote("n2")
        assert food.get("lamp").text == "on"
        pair["n1"].start()
        use(pair, None)


@only_long
def test_a_witness_that_has_moved_keeps_its_record():
    with WitnessHost(WITNESS_PORT) as host, serving(2, PORT) as pair, client(pair) as food:
        use(pair, *host.add("a"))
        eventually("the record", lambda: host.records()["a"].cluster)
        host.stop()
        eventually("no failover", lambda: any(report(pair["n1"], True)["failover"].values()))
        host.directory, host.port = Directory(host.directory.path.rename(host.root / "moved")), WITNESS_PORT + 1
        host.start()
        assert host.records()["a"].cluster
        use(pair, host.add_by_command("a"))
        pair["n2"].kill()
        assert food.put("lamp", "on") and host.records()["a"].claimant_node == "n1"
