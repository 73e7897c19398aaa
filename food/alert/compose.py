"""Word the mails. This module does no I/O.

A subject names the cluster, the severity, what has happened, and its effect on writes. The text adds the time, the
cause and the pause from the timeline, each node's state, and what to do next. Both are ASCII, because Pacemaker runs
the mailer with LC_ALL=C.
"""

from __future__ import annotations

import textwrap
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from food.alert.facts import DEGRADED, DOWN, OPEN, OUTAGE, PRIMARY, Fact, event_behind, problem_headline
from food.alert.view import View
from food.conditions.catalog import Code
from food.conditions.entry import Kind, Trait
from food.conditions.timeline import ONGOING_MS, Event, describe_cause, describe_duration, describe_pause
from food.shared.cluster.resource_name import DEFAULT_RESOURCE

LINE_CHARS_MAX = 72
SUBJECT_CHARS_MAX = 200
LABEL_CHARS = 10
CRITICAL, WARNING, RESOLVED, INFO = "CRITICAL", "WARNING", "RESOLVED", "INFO"
ONE_DISK = "writes go to one disk only"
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


def about_test(view: View) -> Message:
    fields = [("Time", _format_time(view.now_s))]
    advice = Advice("Nothing. `foodctl setup --mail` has asked for this mail. Faults and new primaries will follow.")
    return _message(view, INFO, ["test mail", f"{view.primary} is primary"], fields, advice)


def about_repair(view: View, node: str) -> Message:
    fields = [("Time", _format_time(view.now_s))]
    advice = Advice("If no other node could send mail either, see what you have missed:", "history")
    return _message(view, RESOLVED, [f"{node} can send mail again"], fields, advice)


def about_primary(view: View, due: Sequence[Due], former: str, event: Event | None) -> Message:
    """Tell of a new primary, of the end of an outage, or of both. `event` is the timeline's row for that, if any."""
    headlines = [one.fact.headline for one in due]
    fields = _event_fields(event) if event else [("Time", _format_time(due[0].noticed_s))]
    if former and any(one.fact.key == PRIMARY for one in due):
        fields.append(("Before", f"{former} was primary"))
    if event:
        headlines[-1] += f" after a pause of {describe_pause(event)} ({describe_cause(event)})"
    if (event and event.is_failure) or _effect(view) in (STOPPED, ONE_DISK):
        headlines.append(_effect(view))
    if not view.writer:
        return _message(view, CRITICAL, headlines, fields, _advice(view, []))
    if any(one.fact.key == OUTAGE for one in due):
        return _message(view, RESOLVED, headlines, fields, Advice("Check what is left to repair:", "status"))
    if event and event.is_failure:
        return _message(view, WARNING, headlines, fields, Advice("Check that all members are back in sync:", "status"))
    return _message(view, INFO, headlines, fields, Advice("Nothing, if you expected this. Otherwise:", "history"))


def about_problems(view: View, due: Sequence[Due], resolved: Sequence[str]) -> Message:
    """Tell of new faults and problems, and of the problems that have ended, which `resolved` has the keys of."""
    facts = [one.fact for one in due]
    has_node_fault = any(fact.is_node_fault for fact in facts)
    # The outage is stated as the effect, and the fault of a node says more than the timeline's row about it.
    headlines = [fact.headline for fact in facts if fact.key != OUTAGE and not (fact.event and has_node_fault)]
    headlines += map(_resolved_headline, resolved)
    if not view.writer:
        headlines.insert(0, STOPPED)
    elif any(fact.key == OUTAGE for fact in facts):
        headlines.insert(0, "writes had stopped")
    else:
        headlines.append(_effect(view))

    noticed_s = min((one.noticed_s for one in due), default=view.now_s)
    if due and (event := event_behind(view, facts, noticed_s)) and view.writer:
        fields = _event_fields(event)
    else:
        fields = [("Time", _format_time(noticed_s))]
    fields += _failure_fields(view, facts)
    if DEGRADED in resolved and (event := view.last_time_alone()):
        since = f"{describe_duration(event.alone_ms)}, from {_format_time(event.resumed_ms / 1000)}"
        fields.append(("One disk", f"for {since} ({describe_cause(event)})"))
    if keys := [fact.key for fact in facts if fact.value == OPEN] + [*resolved]:
        fields += [("Code", key.replace("@", " on ")) for key in keys if key != DEGRADED]

    severity = WARNING if due else RESOLVED
    if not view.writer or (due and any(node.health == "critical" for node in view.nodes.values())):
        severity = CRITICAL
    return _message(view, severity, headlines, fields, _advice(view, facts), [*_describe_ended_problems(view, due)])


def _resolved_headline(key: str) -> str:
    return "all members are back" if key == DEGRADED else f"'{problem_headline(key)}' is over"


def _effect(view: View) -> str:
    """Return the worst thing that the cluster's state means for writes."""
    if not view.writer:
        return STOPPED
    codes = view.nodes[view.writer].known_codes
    if Code.GROWTH_REFUSED in codes:
        return Code.GROWTH_REFUSED.value.message
    if Code.ALONE in codes:
        return ONE_DISK
    blockers = (code for code in codes if code.value.kind is Kind.FAILOVER or code.has(Trait.WITNESS_OUTAGE))
    if any(not code.has(Trait.ADVISORY | Trait.ALLOWS_TAKEOVER | Trait.BRIEF) for code in blockers):
        return "writes continue, but a failover would not work"
    return "writes continue"


def _advice(view: View, facts: Sequence[Fact]) -> Advice:
    if not view.writer:
        return Advice("Find the cause and its remedy, as root on a node that is up:", "doctor")
    if lost := [fact.node for fact in facts if fact.is_node_fault and fact.node not in view.online]:
        return Advice(f"See that {lost[0]} boots and starts the cluster. food then rejoins by itself:", "status")
    if failed := [fact.node for fact in facts if fact.is_node_fault]:
        if view.nodes[failed[0]].health == "ok":
            return Advice(f"food runs on {failed[0]} again. To find the cause, save the logs there:", "collect")
        return Advice("Pacemaker restarts food by itself. Check that it has:", "status")
    if suspects := [fact.event.subject for fact in facts if fact.event]:
        return Advice(f"Check the disk, load and network of {suspects[0]}. See whether this repeats:", "history")
    if facts:
        return Advice("See the remedy, as root on a node:", "doctor")
    if all(node.health == "ok" for node in view.nodes.values()):
        return Advice("Nothing.")
    return Advice("See what is left to repair:", "status")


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
) -> Message:
    subject = f"{view.resource}: [{view.cluster}] {severity}: {'; '.join(dict.fromkeys(headlines))}"
    fields = [
        ("Cluster", view.cluster),
        *fields,
        ("Now", _effect(view) + f" ({view.writer} serves)" * bool(view.writer)),
    ]
    lines = [_wrap(f"{label}:".ljust(LABEL_CHARS), value) for label, value in fields]
    lines += ["", _wrap("Next:".ljust(LABEL_CHARS), advice.text)]
    if advice.command:
        program = "foodctl" if view.resource == DEFAULT_RESOURCE else f"foodctl --id {view.resource}"
        lines.append(f"{' ' * LABEL_CHARS}  {program} {advice.command}")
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
