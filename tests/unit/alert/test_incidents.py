"""Raise and clear the conditions of the whole catalog on three nodes, in virtual time, and judge every mail.

One incident gives one mail when it begins, one when it worsens, and one when it ends. A mail says only what
`foodctl check` says at that time, and nothing is RESOLVED while the cluster is worse. The judge knows the catalog and
the mails, but not the alert's record.
"""

import ast
import random
import re
import string

import pytest
from support.marks import plain_cases
from support.paths import ROOT

from food.alert.facts import PLANNED_S
from food.alert.view import NodeView, View
from food.alert.watch import Watch
from food.conditions.catalog import Code
from food.conditions.entry import SHOWS_ABSENCE, Kind, Severity, Trait
from food.shared.health import Writes, health_level, judge_writes

pytestmark = pytest.mark.quick

NODES = ("n1", "n2", "n3")
PRIMARY = "n1"
STEP_S = 5
NOTICED_S = 80  # a condition that is neither planned nor an absence has been mailed by then
SETTLED_S = PLANNED_S + 60  # no mail follows a change later than this
STANDING_MAX = 3
# Only foodctl shows the conditions of these two kinds, and food-problems has the causes of a blocked failover.
PUBLISHED = [
    code
    for code in Code
    if code.value.severity and code.value.kind not in (Kind.PEER, Kind.CLUSTER) and code is not Code.FAILOVER_BLOCKED
]


def example(code):
    names = {name for _, name, _, _ in string.Formatter().parse(code.value.template) if name}
    return code(**dict.fromkeys(names, "x"))


def key_of(node, code):
    return str(code) if code.has(Trait.CLUSTER_WIDE) else f"{code} on {node}"


class Cluster:
    """The nodes' attributes, by the daemon's own judgment, and the operator who reads the mails."""

    def __init__(self):
        self.now = 0
        self.standing = []  # (node, code), oldest first
        self.nodes = {}
        self.watch = None
        self.record = {"primary": PRIMARY}
        self.subjects = []
        self.told = set()  # the problems whose beginning the operator has read of, and not their end
        self.lasting = set()  # those of them that have been reported without a break since
        self.is_told_critical = False
        self.is_told_down = False
        self.publish()

    def publish(self):
        for node in NODES:
            conditions = [example(code) for at, code in self.standing if at == node]
            conclusions = [one for one in conditions if one.kind is Kind.CONCLUSION]
            own = [one for one in conditions if one not in conclusions]
            self.nodes[node] = NodeView(
                health=health_level(own, conclusions, is_primary=node == PRIMARY).name.lower(),
                codes=tuple(str(one.code) for one in conditions),
                state="; ".join(one.text for one in conditions),
                writes=judge_writes(conditions, is_primary=node == PRIMARY),
            )
        self.watch = self.watch or Watch(self.now)

    @property
    def is_down(self):
        return self.nodes[PRIMARY].writes != Writes.ACCEPTED

    @property
    def is_critical(self):
        return self.is_down or any(node.health == "critical" for node in self.nodes.values())

    def problems(self, excluded=Trait.NONE):
        """Return the standing conditions that are problems of their own."""
        excluded |= SHOWS_ABSENCE | Trait.RELAYED | (Trait.STOPS_WRITES if self.is_down else Trait.NONE)
        return {
            key_of(node, code)
            for node, code in self.standing
            if not code.has(excluded) and (code.whole is code or (node, code.whole) not in self.standing)
        }

    def run(self, seconds):
        end = self.now + seconds
        while self.watch and self.now < end:
            self.now += STEP_S
            view = View("food", "main", 1e9 + self.now, PRIMARY, dict(self.nodes), [], ())
            self.record = self.watch.update(view, self.record, self.now)
            if mail := self.watch.next_mail(view, self.record, self.now):
                self.record = mail.record
                self.read(*mail.message)
            elif self.watch.is_idle:
                self.watch = None
        self.now = end
        if seconds >= NOTICED_S:
            assert self.problems(Trait.PLANNED) <= self.told, "a problem was not mailed"
            assert self.is_told_critical or self.is_down or not self.is_critical, "a worsening was not mailed"
        if seconds >= SETTLED_S:
            assert self.problems() <= self.told and self.is_told_down == self.is_down and not self.watch
            assert self.is_told_critical == self.is_critical
            assert self.standing or not self.subjects or re.search("RESOLVED(?!.*still)", self.subjects[-1])

    def read(self, subject, text):
        self.subjects.append(subject)
        label, news = re.fullmatch(r"food: \[main\] (\w+): (.+)", subject).groups()
        flat = " ".join(text.split())
        keys = {*re.findall(r"^Code: +(.+)", text, re.MULTILINE)}
        has_resumed = news.startswith("writes have resumed")

        assert (label == "CRITICAL") == self.is_critical
        assert ("writes have stopped" in news.replace("earlier: writes have stopped", "")) == self.is_down
        assert "writes continue" not in subject + flat
        assert all(example(code).text in flat for _, code in self.standing), "each has its own text and remedy"
        if label == "RESOLVED" and not has_resumed:
            assert not keys & {key_of(*one) for one in self.standing}, "it is still reported"
            assert keys <= self.told and self.problems() <= self.told, "the cluster is worse than the operator knows"
            assert keys or "all members are back" in news or self.is_told_critical
            assert "all members are back" not in news or not any(code.has(SHOWS_ABSENCE) for _, code in self.standing)
            self.told -= keys
        else:
            assert "is over" not in news
            assert keys <= self.problems() or "earlier: " in news
            assert not keys & self.told & self.lasting, "it was mailed before, and has lasted since"
            is_worse = self.is_critical > self.is_told_critical or self.is_down > self.is_told_down
            assert keys or is_worse or has_resumed or re.search("out of service|earlier: |had stopped", news)
            self.told |= keys
            self.lasting |= keys
        self.is_told_critical = self.is_critical
        self.is_told_down = self.is_down

    def change(self, standing):
        self.standing = standing
        self.publish()
        self.lasting &= self.problems()


@plain_cases(1)
@pytest.mark.parametrize("seed", range(30))
def test_every_mail_is_true_and_new_whatever_conditions_come_and_go(seed):
    rng = random.Random(seed)
    cluster = Cluster()
    for code in rng.sample(PUBLISHED, len(PUBLISHED)):
        kept = [one for one in cluster.standing[-STANDING_MAX + 1 :] if rng.random() < 0.5]
        raised = [(node, code) for node in rng.sample(NODES, rng.choice([1, 1, 3]))]
        for standing in rng.choice([[kept + raised], [kept, kept + raised]]):
            cluster.change(standing)
            cluster.run(rng.choice([5, 15, 25, 45, NOTICED_S, SETTLED_S]))
    cluster.change([])
    cluster.run(SETTLED_S)


def test_an_outage_that_returns_before_its_end_is_mailed_stays_one_outage():
    cluster = Cluster()
    for standing, seconds in [(True, 45), (False, 15), (True, SETTLED_S)]:
        cluster.change([(PRIMARY, Code.COMMITS_UNANSWERED)] * standing)
        cluster.run(seconds)
    assert len(cluster.subjects) == 1
    cluster.change([])
    cluster.run(SETTLED_S)
    assert len(cluster.subjects) == 2 and "RESOLVED: writes have resumed" in cluster.subjects[1]


@plain_cases(1)
@pytest.mark.parametrize("node", NODES[:2])
def test_each_condition_on_its_own_gives_one_mail_when_it_begins_and_one_when_it_ends(node):
    for code in (code for code in PUBLISHED if not code.has(Trait.RELAYED)):
        cluster = Cluster()
        for standing in ([(node, code)], []):
            cluster.change(standing)
            cluster.run(SETTLED_S)
        began, ended = cluster.subjects
        assert "RESOLVED" not in began and "RESOLVED" in ended


def test_a_stage_of_a_problem_is_not_resolved_by_the_next_one():
    for code in (code for code in Code if code.whole is not code):
        assert code.value.severity < code.whole.value.severity is Severity.CRITICAL
        cluster = Cluster()
        for codes in ([code], [code.whole], [code, code.whole], []):
            cluster.change([(PRIMARY, one) for one in codes])
            cluster.run(SETTLED_S)
        assert [subject.split()[2] for subject in cluster.subjects] == ["WARNING:", "CRITICAL:", "RESOLVED:"]


def test_a_problem_that_gives_way_to_another_one_is_resolved_only_with_that():
    cluster = Cluster()
    for standing in ([("n2", Code.SLOW_DISK)], [("n2", Code.PEER_ON_PROBATION)], []):
        cluster.change(standing)
        cluster.run(SETTLED_S)
    assert [subject.split()[2] for subject in cluster.subjects] == ["WARNING:", "WARNING:", "RESOLVED:"]


def test_a_second_absent_member_gets_its_own_mail():
    cluster = Cluster()
    for absent in (["n2"], ["n2", "n3"]):
        cluster.change([(node, Code.LEARNER) for node in absent])
        cluster.run(SETTLED_S)
    assert cluster.subjects == [f"food: [main] WARNING: {node} is out of service" for node in ("n2", "n3")]


def test_the_alert_has_no_list_of_codes():
    named = {
        node.attr
        for path in (ROOT / "food/alert").glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "Code"
    }
    assert named == {"parse", "INTERIM_PRIMARY"}  # compat: 0.11, whose interim primary publishes only that code
