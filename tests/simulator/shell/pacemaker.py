"""A model of how Pacemaker manages a promotable clone: one action at a time, the most urgent one first.

tests/scores checks the scores against the real scheduler, which is too slow for thousands of runs.
"""

from food.daemon.control.agent_requests import OCF_RUNNING_PROMOTED, OCF_SUCCESS
from simulator.shell.cli import NodeState
from simulator.shell.instance import Instance

MONITOR_S = 10.0


class Pacemaker:
    """A simulated Pacemaker whose actions are generators that yield while they wait."""

    def __init__(self, sim):
        self._sim, self._cib = sim, sim.cib
        self.standby = set()
        self.banned = set()  # from the Promoted role
        self.failures = []  # failed actions
        self.idle = self.busy_elsewhere = False
        self._monitor_at = dict.fromkeys(sim.cib, 0.0)
        self._steps = self._run()

    def step(self):
        next(self._steps)
        for name, instance in self._sim.instances.items():
            state = self._cib[name]
            if self.idle and state.role != "stopped" and self._sim.now >= self._monitor_at[name]:
                self._monitor_at[name] = self._sim.now + MONITOR_S
                self._monitor(name, instance, state)

    def _monitor(self, name, instance, state):
        wanted = OCF_RUNNING_PROMOTED if state.role == "promoted" else OCF_SUCCESS
        if instance.node.up:
            healthy = instance.daemon.requests.monitor(instance.node.now)[0] == wanted
        else:
            healthy = instance.reconciler.awaits_demote() and instance.files.moving
        if not healthy and not state.failed:
            self._fail(name, "monitor")

    def _fail(self, name, action):
        self._cib[name].failed += 1
        self.failures.append(f"{action} on {name}")
        self._sim.note(name, f"FAILED: {action}")

    def _run(self):
        while True:
            plan = self._plan()
            self.idle, self.busy_elsewhere = plan is None, plan is not None and plan[0] != self._promote
            if plan:
                action, name = plan
                self._sim.note(name, action.__name__.strip("_").upper())
                yield from action(name)
                self._monitor_at[name] = 0.0
            yield

    def _plan(self):
        states = self._cib.items()
        if unclean := [name for name, state in states if state.lost and not state.fenced]:
            return self._fence, unclean[0]
        leaving = [n for n, state in states if state.role != "stopped" and (state.failed or n in self.standby)]
        scores = {name: state.score for name, state in states if state.role != "stopped" and name not in leaving}
        scores |= dict.fromkeys(self.banned & scores.keys(), -1)
        promoted = next((name for name, state in states if state.role == "promoted"), None)
        best = max(scores, key=lambda name: (scores[name], name == promoted), default=None)
        if promoted and (promoted != best or scores[best] < 0):
            return self._demote, promoted
        if leaving:
            return self._stop, leaving[0]
        if stopped := [
            n for n, state in states if state.role == "stopped" and not state.lost and n not in self.standby
        ]:
            return self._start, stopped[0]
        return (self._promote, best) if not promoted and best and scores[best] >= 0 else None

    def _until(self, name, done):
        while not self._cib[name].lost and not done():
            yield
        return not self._cib[name].lost

    def _fence(self, name):
        yield from self._sim.sleep(self._sim.rng.uniform(1, 5))
        state = self._cib[name]
        self._cib[name] = NodeState(
            default_score=state.default_score,
            clone_had_data=state.clone_had_data,
            lost=True,
            fenced=True,
            fencings=state.fencings + 1,
            last=state.last,
        )

    def _start(self, name):
        state = self._cib[name]
        state.role = "backup"
        state.record("start", 193)
        yield from self._sim.sleep(self._sim.rng.uniform(0, 2))  # the store is read
        if state.lost:
            return
        instance = self._sim.instances[name] = Instance(self._sim, name)
        if (yield from self._until(name, lambda: instance.reconciler.phase != "starting")):
            state.record("start", 0)
            if not instance.node.up:
                self._fail(name, "start")

    def _stop(self, name):
        sim, state = self._sim, self._cib[name]
        instance, kill_at = sim.instances[name], sim.now + 0.6 * sim.timeout_s
        instance.stop(sim.now)
        if (yield from self._until(name, lambda: instance.reconciler.may_exit(sim.now) or sim.now >= kill_at)):
            del sim.instances[name]
            sim.on_stopped(name)
            state.role, state.failed = "stopped", 0
            state.record("stop", 0)

    def _promote(self, name):
        self._cib[name].role = "promoted"
        yield from self._change_role(name, "promote")

    def _demote(self, name):
        yield from self._change_role(name, "demote")
        self._cib[name].role = "backup"

    def _change_role(self, name, action):
        instance = self._sim.instances[name]
        status = instance.send_action(action) if instance.node.up else lambda: None
        if not (yield from self._until(name, lambda: status() is not None or not instance.node.up)):
            return
        self._cib[name].record(action, 0)
        if action == "demote" and not instance.node.up:
            instance.reconciler.on_demoted(self._sim.now)
        elif status() != OCF_SUCCESS:
            self._fail(name, action)
