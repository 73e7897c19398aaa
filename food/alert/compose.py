"""Word the mails. This module does no I/O.

A subject names the cluster, the severity, what has happened, and what that costs the clients. It never promises that
they are served. The text adds the time, the cause and the pause from the timeline, and each node's food-state, which
has the conditions' own texts and remedies. Both are ASCII, because Pacemaker runs the mailer with LC_ALL=C.
"""

from __future__ import annotations

import textwrap
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from food.alert.facts import (
    DEGRADED,
    DOWN,
    OPEN,
    OUTAGE,
    PRIMARY,
    SEVERITY,
    Fact,
    event_behind,
    problem_headline,
    problem_key,
)
from food.alert.view import View
from food.conditions.catalog import Code
from food.conditions.entry import Kind, Trait
from food.conditions.timeline import ONGOING_MS, Event, describe_cause, describe_duration, describe_pause
from food.pacemaker.commands import cleanup_steps
from food.shared.cluster.resource_name import DEFAULT_RESOURCE
from food.shared.health import Writes

LINE_CHARS_MAX = 72
SUBJECT_CHARS_MAX = 280
CAUSE_CHARS_MAX = 150  # in a subject. An exit reason names a path before it says what is wrong
LABEL_CHARS = 10
CRITICAL, WARNING, RESOLVED, INFO = "CRITICAL", "WARNING", "RESOLVED", "INFO"
STOPPED = "writes have stopped"


class Message(NamedTuple):
    subject: str
    text: str


class Advice(NamedTuple):
    text: str
    command: str = ""  # of foodctl


class Due(NamedTuple):
    """A fact that has lasted long enough to be mailed."""

    fact: Fact
    noticed_s: float  # in Unix time
    view: View  # the last one that showed it


def about_test(view: View, node: str) -> Message:
    """Return a test mail. It omits the nodes' states: a new cluster sends it while they are still starting."""
    fields = [("Time", _format_time(view.now_s))]
    advice = Advice("Nothing. `foodctl setup --mail` has asked each node for this mail, to test its mailer.")
    headlines = [f"test mail from {node}", f"{view.primary} is primary"]
    return _message(view, INFO, headlines, fields, advice, has_nodes=False)


def about_repair(view: View, node: str) -> Message:
    fields = [("Time", _format_time(view.now_s))]
    advice = Advice("If no other node could send mail either, see what you have missed:", "history")
    return _message(view, INFO, [f"{node} can send mail again"], fields, advice)


def about_primary(view: View, due: Sequence[Due], former: str, event: Event | None, left: Sequence[Fact]) -> Message:
    """Tell of a new primary, of the end of an outage, or of both.

    `event` is the timeline's row for that, if any. `left` are the problems that have been mailed, and go on.
    """
    headlines = [_headline(one, view) for one in due]
    fields = _event_fields(event) if event else [("Time", _format_time(due[0].noticed_s))]
    if former and any(one.fact.key == PRIMARY for one in due):
        fields.append(("Before", f"{former} was primary"))
    if event:
        headlines[-1] += f" after a pause of {describe_pause(event)} ({_brief_cause(event)})"
    headlines += _effects(view)
    if view.is_critical:
        return _message(view, CRITICAL, headlines + _still(left), fields, _advice(view))
    if any(one.fact.key == OUTAGE for one in due):
        return _message(view, RESOLVED, headlines + _still(left), fields, _advice(view))
    return _message(view, WARNING if event and event.is_failure else INFO, headlines, fields, _advice(view))


def about_problems(
    view: View, due: Sequence[Due], resolved: Sequence[str], replaced: Sequence[str], left: Sequence[Fact]
) -> Message:
    """Tell of new faults and problems, or of the end of the problems with the keys `resolved`.

    The problems with the keys `replaced` have given way to the new ones. `left` have been mailed, and go on.
    """
    facts = [one.fact for one in due]
    has_node_fault = any(fact.is_node_fault for fact in facts)
    noticed_s = min((one.noticed_s for one in due), default=view.now_s)
    event = event_behind(view, facts, noticed_s) if view.writer else None

    # The fault of a node says more than the timeline's row about it, and any problem more than the severity.
    told = [one for one in due if one.fact.key not in (OUTAGE, SEVERITY) and not (one.fact.event and has_node_fault)]
    headlines = [_headline(one, view) for one in told]
    headlines += (_resolved_headline(key) for key in resolved if key != SEVERITY or len(resolved) == 1)
    if event and has_node_fault:
        headlines.append(f"cause: {_brief_cause(event)}")
    if not view.writer:
        headlines.insert(0, _outage_headline(view))
    elif any(fact.key == OUTAGE for fact in facts):
        headlines.insert(0, "writes had stopped")
    if not headlines or resolved:
        headlines = (headlines or [_headline(due[0], view)]) + _still(left)
    if view.writer:
        headlines += _effects(view)

    fields = _event_fields(event) if event else [("Time", _format_time(noticed_s))]
    fields += _failure_fields(view, facts)
    if DEGRADED in resolved and (event := view.last_time_alone()):
        since = f"{describe_duration(event.alone_ms)}, from {_format_time(event.resumed_ms / 1000)}"
        fields.append(("One disk", f"for {since} ({describe_cause(event)})"))
    keys = [fact.key for fact in facts if fact.value == OPEN] + [*resolved]
    fields += [("Code", key.replace("@", " on ")) for key in keys if key not in (DEGRADED, SEVERITY)]
    fields += [("Before", problem_headline(key)) for key in replaced]

    severity = CRITICAL if view.is_critical else WARNING if due else RESOLVED
    return _message(view, severity, headlines, fields, _advice(view), [*_describe_ended_problems(view, due)])


def _headline(due: Due, view: View) -> str:
    """Return a fact's headline. The fact may have ended while its mail waited."""
    fact = due.fact
    is_past_tense = fact.event or fact.key.startswith("failed@")
    is_still_lost = fact.is_node_fault and fact.node not in view.online  # it has been fenced since
    return fact.headline if due.view is view or is_past_tense or is_still_lost else f"earlier: {fact.headline}"


def _resolved_headline(key: str) -> str:
    if key == SEVERITY:
        return "the health is no longer critical"
    return "all members are back" if key == DEGRADED else f"'{problem_headline(key)}' is over"


def _still(problems: Sequence[Fact]) -> list[str]:
    return [f"still: {fact.headline}" for fact in problems]


def _brief_cause(event: Event) -> str:
    """Return the cause as one clause of a subject."""
    return textwrap.shorten(describe_cause(event).replace("; ", ", "), CAUSE_CHARS_MAX, placeholder=" ...")


def _outage_headline(view: View) -> str:
    """Return that writes have stopped, and why, if a primary says so."""
    reasons = [
        problem_headline(problem_key(code, name))
        for name, node in view.nodes.items()
        for code in node.codes
        if node.writes == Writes.STOPPED and Code.parse(code).has(Trait.STOPS_WRITES)
    ]
    return f"{STOPPED} ({', '.join(reasons)})" if reasons else STOPPED


def _effects(view: View) -> list[str]:
    """Return what the nodes' conditions cost the clients, or else what they could."""
    if not view.writer:
        return [STOPPED]
    reporters: dict[str, list[str]] = {}
    for name, node in view.nodes.items():
        for effect in filter(None, (Code.parse(code).value.effect for code in node.codes)):
            reporters.setdefault(effect, []).append(name)
    if reporters:
        return [effect.format(nodes=" and ".join(nodes)) for effect, nodes in reporters.items()]
    codes = view.nodes[view.writer].known_codes
    blockers = (code for code in codes if code.value.kind is Kind.FAILOVER or code.has(Trait.WITNESS_OUTAGE))
    if any(not code.has(Trait.ADVISORY | Trait.ALLOWS_TAKEOVER | Trait.BRIEF) for code in blockers):
        return ["a failover would not work"]
    return []


def _advice(view: View) -> Advice:
    if view.writer and all(node.health == "ok" for node in view.nodes.values() if node.health):
        return Advice("No node reports a problem now. To see what has happened:", "history")
    return Advice("The nodes' states below may have a remedy. For a full diagnosis, run as root on a node:", "doctor")


def _event_fields(event: Event) -> list[tuple[str, str]]:
    pause = "for an unknown time" if describe_pause(event) == "unknown" else f"for {describe_pause(event)}"
    fields = [
        ("Time", _format_time(event.began_ms / 1000)),
        ("Cause", describe_cause(event) + " (planned)" * event.is_planned),
        ("Pause", f"writes waited {pause}"),
    ]
    if event.alone_ms:
        length = f"for {describe_duration(event.alone_ms)} after the pause, new writes had no second copy"
        if event.alone_ms == ONGOING_MS:
            length = "since the pause, new writes have no second copy"
        fields.append(("One disk", length))
    return fields


def _failure_fields(view: View, facts: Sequence[Fact]) -> Iterator[tuple[str, str]]:
    for name, node in view.nodes.items():
        if any(fact.key == f"failed@{name}" for fact in facts):
            yield "Failure", f"on {name}: {node.failure_reason or 'see the system log there'}"


def _describe_nodes(view: View) -> Iterator[str]:
    for name, node in view.nodes.items():
        if node.health:
            state = f"{node.health}: {node.state}"
        elif node.is_online:
            state = "food does not run"
        else:
            state = "offline, and not fenced yet" if node.is_lost else "offline"
        yield _wrap(f"  {name}: ", state, indent=4)
        if node.needs_cleanup:
            wait, cleanup = cleanup_steps(view.resource, name)
            yield _wrap("    ", f"Pacemaker does not start food on {name} again. Fix the cause, then run:", indent=4)
            yield from (f"      {wait} &&", _to_ascii(f"      {cleanup}"))  # a wrapped command could not be pasted


def _describe_ended_problems(view: View, due: Sequence[Due]) -> Iterator[str]:
    """Describe the nodes as they were during each problem that they no longer report."""
    for one in due:
        if one.fact.value in (OPEN, DOWN) and one.view is not view:
            yield from ("", _wrap("", f"Earlier ({one.fact.headline}):", indent=0), *_describe_nodes(one.view))


def _message(
    view: View,
    severity: str,
    headlines: Sequence[str],
    fields: Sequence[tuple[str, str]],
    advice: Advice,
    earlier: Sequence[str] = (),
    *,
    has_nodes: bool = True,
) -> Message:
    drill = "".join(f"drill of {name}: " for name, node in view.nodes.items() if node.is_drilled)
    subject = f"{view.resource}: [{view.cluster}] {severity}: {drill}{'; '.join(dict.fromkeys(headlines))}"
    lines = [_wrap(f"{label}:".ljust(LABEL_CHARS), value) for label, value in [("Cluster", view.cluster), *fields]]
    lines += ["", _wrap("Next:".ljust(LABEL_CHARS), advice.text)]
    if advice.command:
        program = "foodctl" if view.resource == DEFAULT_RESOURCE else f"foodctl --id {view.resource}"
        lines.append(f"{' ' * LABEL_CHARS}  {program} {advice.command}")
    if has_nodes:
        lines += ["", f"The nodes at {_format_time(view.now_s)}:", *_describe_nodes(view), *earlier]
    return Message(textwrap.shorten(_to_ascii(subject), SUBJECT_CHARS_MAX, placeholder=" ..."), "\n".join(lines))


def _wrap(label: str, text: str, indent: int = LABEL_CHARS) -> str:
    """Wrap a text after its label. A path or a command's option is never divided."""
    return textwrap.fill(
        _to_ascii(label + text),
        LINE_CHARS_MAX,
        subsequent_indent=" " * indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def _to_ascii(text: str) -> str:
    return text.encode("ascii", "backslashreplace").decode()


def _format_time(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(unix_s))
