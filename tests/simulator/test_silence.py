"""With the takeover, a part that falls silent makes the check warn, and planned work and idleness do not.

The daemons and the guardians are the real ones, in virtual time (shell/simulation.py).
"""

import pytest
from support.marks import only_long, plain_cases
from support.setups import TAKEOVER_MS

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import OK
from food.guardian.controllers.scheduler import get_plan
from food.pacemaker.tools import Instance
from simulator.shell.simulation import ShellSimulation
from simulator.witness import ScriptedWitness

SILENCES = (Code.TAKEOVER_BLOCKED, Code.GUARDIAN_SILENT, Code.PACEMAKER_QUERY_FAILS)
SCHEDULER = get_plan(Instance("food", "n1"), "")[0]
SIZES = [2, pytest.param(3, marks=only_long)]


class TakeoverSimulation(ShellSimulation):
    has_scheduler = True

    def __init__(self, size):
        self._size = size
        super().__init__(0)
        self.slower_s = 0
        self.run_script(self._until("the first start", self.is_ready))

    def _new_cluster(self):
        cluster = ScriptedWitness(self._size)
        if self._size == 2:
            cluster.set_parameter(cluster.witnesses.add())
        return cluster

    def run_script(self, script):
        def with_parameter():
            for _ in script:
                for node in self.scripted.nodes:
                    if node.up and not node.running.environment.takeover_ms:
                        node.change_environment(takeover_ms=TAKEOVER_MS)
                yield

        return super().run_script(with_parameter())

    def is_ready(self):
        return self._is_healthy() and self._status().primary.takeover_ready

    @property
    def backups(self):
        return [name for name in self.names if name != self._primary()]

    def watch_for_silences(self, script):
        """Run a script, and assert at each step that neither the check nor food-state reports one of SILENCES."""
        for _ in script:
            texts = [self._check().text, *(one.daemon.summary.text for one in self.instances.values() if one.node.up)]
            found = [code for code in SILENCES if code.value.message.partition("{")[0] in " ".join(texts)]
            assert not found, texts
            yield

    def move(self):
        old = self._primary()
        self.pacemaker.banned = {old}
        yield from self._until("the move", lambda: self._primary() not in (None, old) and self.pacemaker.idle)
        self.pacemaker.banned = set()

    def standby_of_the_primary(self):
        yield from self._standby(self._primary())

    def rolling_restart(self):
        for name in [*self.backups, self._primary()]:
            yield from self._standby(name)
            yield from self._until("the restart", self._is_healthy)


@pytest.mark.parametrize("size", SIZES)
@plain_cases(1)
@pytest.mark.parametrize("work", ["move", "standby_of_the_primary", "rolling_restart"])
def test_planned_work_raises_no_warning_of_silence(size, work):
    sim = TakeoverSimulation(size)
    sim.run_script(sim.sleep(15))  # until no role is new
    for script in getattr(sim, work)(), sim._until("the end of the work", sim.is_ready), sim.sleep(15):
        sim.run_script(sim.watch_for_silences(script))
    assert sim.is_ready() and not sim.pacemaker.failures


@only_long
@pytest.mark.parametrize("size", [2, 3])
def test_an_idle_hour_raises_no_warning(size):
    sim = TakeoverSimulation(size)
    sim.run_script(sim.sleep(15))
    for _ in range(3_600):
        sim.run_script(sim.sleep(0.95))
        assert sim.is_ready(), sim._check().text
        assert all(instance.daemon.summary.level == OK for instance in sim.instances.values())


def hang(tool):
    return lambda sim, name: sim.cli_faults.update({(name, tool): "hangs"})


FAULTS = {  # how to cause it on a node, and the words that name it
    "guardian": (lambda sim, name: setattr(sim.instances[name], "is_frozen", True), Code.GUARDIAN_SILENT.value.message),
    "cibadmin": (hang("cibadmin"), "cibadmin: timed out"),
    "stonith_admin": (hang("stonith_admin"), "stonith_admin: timed out"),
    "crm_mon": (hang("crm_mon"), "crm_mon: timed out"),
    "scheduler": (hang(SCHEDULER), "crm_simulate"),
}
OF_A_PAIR = ("cibadmin", "stonith_admin")  # no takeover among three nodes relies on these


@pytest.mark.parametrize(
    ("size", "fault"),
    [
        pytest.param(size, fault, marks=() if (size, fault) == (2, "guardian") else only_long)
        for size in (2, 3)
        for fault in FAULTS
        if size == 2 or fault not in OF_A_PAIR
    ],
)
def test_the_check_is_never_ok_without_a_takeover_and_names_what_hangs(size, fault):
    sim = TakeoverSimulation(size)
    sim.run_script(sim.sleep(15))
    cause, words = FAULTS[fault]
    for name in sim.backups:
        cause(sim, name)
    sim.cib["n1"].attributes["changed"] = "1"  # or the guardian would repeat its last answers
    for _ in range(55):
        sim.run_script(sim.sleep(0.95))
        assert sim._check().level != OK or sim._status().primary.takeover_ready
    assert words in sim._check().text and not sim._status().primary.takeover_ready
    assert sim.instances[sim._primary()].daemon.summary.level != OK
    if fault != "guardian":
        sim.cli_faults = {}
        sim.run_script(sim._until("the end of the fault", sim.is_ready))


@only_long
def test_a_hanging_query_of_corosync_is_named_although_the_peer_check_goes_on_without_it():
    sim = TakeoverSimulation(2)
    hang("corosync-cmapctl")(sim, sim._primary())
    sim.run_script(sim.sleep(45))
    assert "corosync-cmapctl: timed out" in sim._check().text


@only_long
def test_a_primary_whose_guardian_is_frozen_no_longer_says_that_it_could_prove_the_end_of_its_peer():
    sim = TakeoverSimulation(2)
    sim.instances[sim._primary()].is_frozen = True
    sim.run_script(sim.sleep(45))
    assert sim._status().primary.failover_codes == {sim.backups[0]: Code.BLOCKED_PEER_CHECK_FAILS}
    assert sim._check().text.count(Code.GUARDIAN_SILENT.value.message) == 1
