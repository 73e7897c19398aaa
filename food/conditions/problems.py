"""Combines the conditions of a cluster into problems, each of which states one cause, its effects and one remedy.

One fault shows in many conditions: both nodes report a lost witness, and it blocks the failover of each. `foodctl
check`, `status`, the doctor and the node attribute food-state all combine them here, so they name each cause once.

Invariant: this module only words what is shown. No level, code or decision depends on it. A condition that it cannot
relate to another one, or whose text it cannot divide, such as one from another version, is shown word for word.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from string import Formatter
from typing import NamedTuple

from food.conditions.catalog import SILENT_PEER_CLAUSE, Code, Condition
from food.conditions.entry import Kind, Trait

# For each condition that may only be a symptom, the conditions of the same node that say more about its cause.
# A symptom that explains another one must come before it.
EXPLAINED_BY: Mapping[Code, tuple[Code, ...]] = {
    Code.PEER_DOWN: (
        Code.NODE_OFFLINE,
        Code.NODE_STANDBY,
        Code.NODE_BANNED,
        Code.NOT_INSTALLED,
        Code.INSTANCE_FAILED,
        Code.INSTANCE_STOPPED,
        Code.PORTS_UNREACHABLE,
        Code.COMMITS_UNANSWERED,
        *(code for code in Code if code.name.startswith("PEER_SILENT")),
    ),
    Code.AWAITING_TAKEOVER: (Code.PEER_DOWN,),
    Code.PEER_ON_PROBATION: (Code.SLOW_DISK, Code.PEER_ON_PROBATION),  # only the member's state has the remaining time
    Code.ALONE: (Code.PEER_DOWN, Code.PEER_ON_PROBATION, Code.PEER_AWAY),
    Code.MEMBER_AWAY: (Code.PEER_DOWN,),
    Code.GROWTH_REFUSED: (Code.NO_SPACE,),
    Code.CERTIFICATE_EXPIRED: (Code.GATEWAY_CERTIFICATE_EXPIRED,),
    Code.WITNESS_DIFFERS: (Code.SETTING_REPLACED,),
    Code.BLOCKED_ALONE: (Code.ALONE, Code.PEER_DOWN, Code.PEER_ON_PROBATION, Code.PEER_AWAY),
    Code.BLOCKED_BANNED: (Code.UNPROMOTED_BLOCKED,),
    Code.BLOCKED_SILENT: (Code.PEER_DOWN,),
    Code.BLOCKED_CATCHING_UP: (Code.CATCHING_UP,),
    Code.BLOCKED_FOLLOWER_STRANDED: (Code.FOLLOWER_DOWN,),
    Code.BLOCKED_NO_SPACE: (Code.NO_SPACE,),
    Code.BLOCKED_PEER_CHECK_FAILS: (Code.GUARDIAN_SILENT, Code.PACEMAKER_QUERY_FAILS),
    Code.BLOCKED_RENAMED: (Code.MEMBER_RENAMED,),
    Code.BLOCKED_AGENT_BROKEN: (Code.AGENT_BROKEN,),
    Code.BLOCKED_FENCING_WOULD_FAIL: (Code.FENCING_WOULD_FAIL, Code.PEER_UNKNOWN_TO_DEVICES),
    Code.BLOCKED_GATE_WITHOUT_DEVICE: (Code.GATE_WITHOUT_DEVICE,),
    Code.BLOCKED_DRILL_FAILED: (Code.DRILL_FAILED,),
    Code.BLOCKED_FENCE_RACE: (Code.FENCE_RACE_UNSAFE,),
    Code.BLOCKED_QUORUM: (Code.QUORUM_NEEDS_PEER,),
}
# The symptoms that are worth stating as an effect of their cause.
EFFECTS = {Code.GROWTH_REFUSED: Code.GROWTH_REFUSED.value.message, Code.PEER_ON_PROBATION: "{node} is on probation"}
# Each node reports these in its own words, but they are about the one witness.
SHARED = (Code.WITNESS_UNREACHABLE, Code.WITNESS_RECORD_LOST, Code.WITNESS_DIFFERS)
_RANKS = {code: rank for rank, code in enumerate(EXPLAINED_BY, 1)}
_SEVERAL_CLAUSES = re.compile(r", (and|but|so) |; ")


class Report(NamedTuple):
    """A condition, with the node that has it. `node` is empty if only the text says what it is about."""

    node: str
    condition: Condition
    lost: str = ""  # for a failover blocker, the node whose loss it is about

    @property
    def subject(self) -> str:
        """The node that the condition is about: the one that its message names, or else `node`."""
        before, placeholder, after = self.condition.code.value.message.partition("{node}")
        match = placeholder and re.match(rf"{_pattern(before)}(\S+){_pattern(after)}", self.condition.text)
        return match[1].rstrip(",:;") if match else self.node


class Problem:
    """The reports that have one cause. The first one says most about that cause."""

    def __init__(self, report: Report) -> None:
        self.reports = [report]

    @property
    def cause(self) -> Condition:
        return self.reports[0].condition

    @property
    def blocks_failover(self) -> bool:
        return any(report.lost for report in self.reports)

    @property
    def remedy(self) -> str:
        """The remedy of the first report that has one, or ""."""
        return next(filter(None, (_divide(report.condition)[1] for report in self.reports)), "")

    def text(self, here: str = "") -> str:
        """Return the cause, its effects and its remedy. `here` is the node that speaks, if the text is its own."""
        whole = self._with_nodes(self.cause.text, here)
        effects = ", and ".join(self._effects())
        if not effects:
            return whole
        statement, _ = _divide(self.cause)
        if not statement or _SEVERAL_CLAUSES.search(statement):  # an effect would seem to follow from its last clause
            return f"{effects}: {whole}"
        sentence = f"{self._with_nodes(statement, here)}, so {effects}"
        return f"{sentence}: {self.remedy}" if self.remedy else sentence

    def _effects(self) -> list[str]:
        symptoms = (report for report in self.reports if report.condition.code is not self.cause.code)
        subjects = {report.condition.code: report.subject for report in symptoms}
        effects = [EFFECTS[code].format(node=node) for code, node in subjects.items() if code in EFFECTS]
        blockers = [report for report in self.reports if report.lost]
        # After a takeover, writes continue in spite of these blockers.
        unrecovered = sorted(one.lost for one in blockers if one.condition.code.has(Trait.ALLOWS_TAKEOVER))
        if fatal := sorted(one.lost for one in blockers if one.lost not in unrecovered):
            effects.append(f"losing {' or '.join(fatal)} would stop writes")
        if unrecovered:
            effects.append(f"Pacemaker could not recover from losing {' or '.join(unrecovered)}")
        return effects

    def _with_nodes(self, text: str, here: str) -> str:
        """Return the cause's text with the names of all nodes that report it."""
        first = self.reports[0]
        nodes = sorted({report.node for report in self.reports if report.node and _is_same(first, report)})
        if first.node and self.cause.code in SHARED and _names(text, first.node):
            return re.sub(_word(first.node), lambda _: " and ".join(nodes), text, count=1)
        if first.node in ("", here) or text.startswith(f"{first.node} "):
            return text
        if len(nodes) > 1 and all(_names(text, node) for node in nodes):
            return text
        return f"{', '.join(nodes)}: {text}"


class Overview(NamedTuple):
    """The state of a cluster in a few words, and everything that is reported about it."""

    headline: str
    reports: Sequence[Report] = ()

    def with_causes(self, causes: Iterable[Condition]) -> Overview:
        """Return this overview with further conditions, such as the causes that Pacemaker shows."""
        return Overview(self.headline, [*self.reports, *(Report("", cause) for cause in causes)])


def combine(reports: Iterable[Report], here: str = "") -> list[Problem]:
    """Group the reports by their cause, and return the groups in the order in which they were first reported.

    Each report of the node `here` leads a problem of its own, so that its food-state keeps all of its conditions.
    """
    ordered = _without_moot_parts([*dict.fromkeys(reports)], here)

    def is_own(report: Report) -> bool:
        return bool(here) and report.node == here and report.condition.kind is not Kind.CONCLUSION

    problems: list[Problem] = []
    for report in sorted(ordered, key=lambda one: (not is_own(one), bool(one.lost), _RANKS.get(one.condition.code, 0))):
        known = (problem for problem in problems if any(_has_same_cause(one, report) for one in problem.reports))
        if not is_own(report) and (problem := next(known, None)):
            problem.reports.append(report)
        else:
            problems.append(Problem(report))
    return sorted(problems, key=lambda problem: min(map(ordered.index, problem.reports)))


def _without_moot_parts(reports: list[Report], here: str) -> list[Report]:
    """Leave out the failover blockers while writes wait, and one of two mentions of a silent peer."""
    if any(report.condition.kind is Kind.WRITES for report in reports):
        reports = [report for report in reports if not report.lost]
    for silence in [report for report in reports if report.condition.code is Code.PEER_DOWN]:
        clause = SILENT_PEER_CLAUSE.format(node=silence.node)
        if here and any(report.node == here and clause in report.condition.text for report in reports):
            reports.remove(silence)
        else:  # the peer's own report has a remedy, and Pacemaker may know the cause
            reports = [report._replace(condition=report.condition.without(clause)) for report in reports]
    return reports


def _has_same_cause(earlier: Report, later: Report) -> bool:
    if _is_same(earlier, later):
        return True
    first, second = earlier.condition, later.condition
    if first.code not in EXPLAINED_BY.get(second.code, ()) and second.code not in EXPLAINED_BY.get(first.code, ()):
        return False
    if settings := [one for one in (first, second) if one.code is Code.SETTING_REPLACED]:  # of any parameter or file
        return "witness file " in settings[0].text
    if later.lost and second.code.has(Trait.FENCING_FAULT):  # the node that reports its cause may be the other one
        return True
    if earlier.subject and earlier.subject == later.subject:
        return True
    return _names(first.text, later.subject) or _names(second.text, earlier.subject)


def _is_same(earlier: Report, later: Report) -> bool:
    """Return whether two reports state the same thing."""
    if earlier.condition.code in SHARED and earlier.condition.code is later.condition.code:
        # One node may lack a route to the witness, and the other its key.
        return len({_detail(earlier.condition), _detail(later.condition)} - {""}) <= 1
    return later.condition.text in (earlier.condition.text, f"{earlier.node}: {earlier.condition.text}")


def _detail(condition: Condition) -> str:
    """Return the value of `detail` in a condition's text, or "" if it has none, or is worded by another version."""
    before, placeholder, after = condition.code.value.message.partition("{detail}")
    match = placeholder and re.match(f"{_pattern(before)}(.*?){_pattern(after)}", condition.text)
    return match[1] if match else ""


def _names(text: str, node: str) -> bool:
    return bool(node and re.search(_word(node), text))


def _word(node: str) -> str:
    return rf"(?<![\w.-]){re.escape(node)}(?![\w-]|\.\w)"


def _divide(condition: Condition) -> tuple[str, str]:
    """Return a condition's statement and its remedy, which nodes send as one text. Both are "" if that is unclear."""
    entry = condition.code.value
    for remedy in filter(None, (entry.remedy, entry.witnessed)):
        if match := re.fullmatch(f"({_pattern(entry.message)}.*?)[:;] ({_pattern(remedy)})", condition.text):
            return match[1], match[2]
    may_end_in_remedy = entry.message.endswith(("{detail}", "{cause}", "{causes}"))
    if not may_end_in_remedy and re.fullmatch(_pattern(entry.message), condition.text):
        return condition.text, ""
    return "", ""


@cache
def _pattern(template: str) -> str:
    """Return a regular expression that matches a template of the catalog with any values."""
    return "".join(re.escape(literal) + (".*?" if name else "") for literal, name, _, _ in Formatter().parse(template))
