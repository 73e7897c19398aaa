"""Location constraints that last no longer than the foodctl command that creates them.

A child process deletes the constraint, even if foodctl is killed. If the whole machine dies, the constraint's rule
expires, and the next command deletes it. Pacemaker runs its scheduler at the time of the expiry, unless
cluster-recheck-interval is 0. So no constraint here relies on its expiry to keep food available.

Each command has one ID for all its constraints. Pacemaker refuses a second constraint with that ID, so two runs of a
command never act at the same time.

Stored format: the temporary constraints `CLONE-switchover`, `CLONE-restart` and `CLONE-reinit`.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from subprocess import PIPE, STDOUT
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from food.client.errors import OutcomeUnknown, Refused
from food.pacemaker import cli
from food.pacemaker.cib import Cib, Resource

CRM_EX_EXISTS = 108
# This script creates the constraint and deletes it when its stdin closes. A failed create may still have taken effect,
# unless the constraint exists already: then it belongs to another foodctl.
HOLDER = f"""trap '' HUP INT PIPE TERM
cibadmin --create --scope constraints --xml-text "$CONSTRAINT" >/dev/null
case $? in
    0) echo created; read -r _ ;;
    {CRM_EX_EXISTS}) exit {CRM_EX_EXISTS} ;;
esac
exec cibadmin --delete --scope constraints --xml-text "$REFERENCE" >/dev/null"""


class Purpose(StrEnum):
    """The foodctl command that owns a constraint."""

    SWITCHOVER = "switchover"
    RESTART = "restart"
    REINIT = "reinit"


class ConstraintExists(Refused):
    """Another foodctl has just created the same constraint."""


def preference(resource: Resource, purpose: Purpose, node: str, lifetime_s: float) -> Element:
    """Build a location constraint that prefers `node` for promotion."""
    return _constraint(resource, purpose, {"role": "Promoted", "score": "INFINITY"}, {"#uname": node}, lifetime_s)


def ban(
    resource: Resource, node: str, attributes: Mapping[str, str], lifetime_s: float, purpose: Purpose = Purpose.RESTART
) -> Element:
    """Build a location constraint that keeps the resource off `node` while that node's attributes have these values."""
    return _constraint(resource, purpose, {"score": "-INFINITY"}, {"#uname": node, **attributes}, lifetime_s)


def _constraint(
    resource: Resource, purpose: Purpose, effect: dict[str, str], attributes: Mapping[str, str], lifetime_s: float
) -> Element:
    name = _name(resource, purpose)
    constraint = Element("rsc_location", id=name, rsc=resource.top)
    rule = SubElement(constraint, "rule", effect, id=f"{name}-rule")
    for number, (attribute, value) in enumerate(attributes.items()):
        SubElement(rule, "expression", id=f"{name}-{number}", attribute=attribute, operation="eq", value=value)
    SubElement(rule, "date_expression", id=f"{name}-end", operation="lt", end=_date(lifetime_s + 1))
    return constraint


def _name(resource: Resource, purpose: Purpose) -> str:
    return f"{resource.top}-{purpose}"


def _date(from_now_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(time.time() + from_now_s))


def _reference(name: str) -> str:
    return ElementTree.tostring(Element("rsc_location", id=name), "unicode")


def _expiry(cib: Cib, resource: Resource, purpose: Purpose) -> str:
    """Return when the command's constraint expires, or "" if there is none."""
    return cib.element(f"{_name(resource, purpose)}-end").get("end", "")


def is_in_effect(cib: Cib, resource: Resource, purpose: Purpose) -> bool:
    """Return whether the command has a constraint whose rule applies now."""
    expressions = cib.element(_name(resource, purpose)).iter("expression")
    expected = {expression.get("attribute", ""): expression.get("value", "") for expression in expressions}
    attributes = cib.attributes(expected.pop("#uname", ""))
    return _expiry(cib, resource, purpose) > _date(0) and expected.items() <= attributes.items()


def renew(resource: Resource, purpose: Purpose, lifetime_s: float) -> None:
    """Let the command's constraint expire `lifetime_s` from now. Raises Unavailable."""
    end = Element("date_expression", id=f"{_name(resource, purpose)}-end", end=_date(lifetime_s + 1))
    cli.run("cibadmin", "--modify", "--scope", "constraints", "--xml-text", ElementTree.tostring(end, "unicode"))


def command_in_progress(cib: Cib, resource: Resource) -> str:
    """Describe the command whose constraint is in effect, or return "" if there is none."""
    for purpose in Purpose:
        if is_in_effect(cib, resource, purpose):
            return f"another {purpose} is in progress, until {_expiry(cib, resource, purpose)} at the latest"
    return ""


def delete_leftovers(cib: Cib, resource: Resource) -> bool:
    """Delete the constraints of earlier commands that are no longer in effect, and return whether there were any."""
    spent = [one for one in Purpose if _expiry(cib, resource, one) and not is_in_effect(cib, resource, one)]
    for purpose in spent:
        cli.run("cibadmin", "--delete", "--scope", "constraints", "--xml-text", _reference(_name(resource, purpose)))
    return bool(spent)


@contextmanager
def holding(constraint: Element) -> Iterator[None]:
    """Keep the constraint in the CIB during the block. Raise Refused if it cannot be created."""
    name = constraint.get("id", "")
    # Pass these in the environment, so that `pkill -f switchover` does not match the helper process.
    texts = {"CONSTRAINT": ElementTree.tostring(constraint, "unicode"), "REFERENCE": _reference(name)}
    env = cli.environment() | texts
    with subprocess.Popen(
        ["sh", "-c", HOLDER], stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True, env=env, start_new_session=True
    ) as holder:
        assert holder.stdout
        output: list[str] = []
        while (line := holder.stdout.readline()) != "created\n":
            if line:
                output.append(line.strip())
            elif holder.wait() == CRM_EX_EXISTS:
                raise ConstraintExists(f"the constraint {name} exists already: wait for the foodctl that created it")
            else:
                raise Refused(f"Pacemaker did not accept the constraint {name}: {' '.join(output)}")
        try:
            yield
        finally:
            why, _ = holder.communicate()
            if holder.returncode:
                raise OutcomeUnknown(
                    f"the constraint {name} could not be deleted ({why.strip()}):"
                    f" run cibadmin --delete --xml-text '{_reference(name)}'"
                )
