"""Generate Pacemaker configurations around food's clone, and changes that may take the Promoted role away."""

from __future__ import annotations

import xml.etree.ElementTree as ET
from random import Random

FOOD = "food-clone"
OTHERS = ("app", "address", "everywhere")  # two primitives and a clone
SCORES = ("INFINITY", "INFINITY", "-INFINITY", "5000", "500", "50", "-50", "-500", "-1500", "-5000")


def dummy(name):
    return f'<primitive id="{name}" class="ocf" provider="pacemaker" type="Dummy"/>'


class Generator:
    """Adds random elements to a CIB. `description` has what a failing test must show."""

    def __init__(self, root: ET.Element, rng: Random):
        self.root = root
        self.rng = rng
        self.nodes = [node.get("uname") for node in root.iterfind("configuration/nodes/node")]
        self.description = []
        self._id_count = 0

    def configure(self):
        resources = dummy("app") + dummy("address") + f'<clone id="everywhere">{dummy("each")}</clone>'
        self.root.find("configuration/resources").extend(ET.fromstring(f"<all>{resources}</all>"))
        self.root.find("configuration").append(
            ET.fromstring(f'<tags><tag id="tag"><obj_ref id="{FOOD}"/></tag></tags>')
        )
        self.root.find("status").append(ET.fromstring('<tickets><ticket_state id="site" granted="true"/></tickets>'))
        for node in self.nodes:
            self._set_node_attribute(node, "zone", "good")
        kinds = (
            *[self._colocation, self._order, self._location] * 2,
            self._set_constraint,
            self._set_constraint,
            self._rule,
            self._ticket,
            self._health,
            self._utilization,
            self._stickiness,
        )
        for kind in self.rng.sample(kinds, self.rng.randint(1, 4)):
            kind()

    def change(self):
        """Make a change as an operator or a monitor would, preferably one that the configuration refers to."""
        rng, node = self.rng, self.rng.choice(["n1", *self.nodes])
        text = " ".join(self.description)
        changes = [
            self._location,
            self._rule,
            lambda: self._set_node_attribute(node, "standby", "on"),
            lambda: self._set_meta(FOOD, "target-role", rng.choice(["Unpromoted", "Stopped"])),
            lambda: self._ban(node),
        ]
        for other in OTHERS:
            if f'"{other}"' in text:
                changes += [lambda other=other: self._set_meta(other, "target-role", "Stopped")] * 2
                changes += [lambda other=other: self._ban(node, other)] * 2
        if "rsc_ticket" in text:
            changes += [self._revoke_ticket] * 6
        if 'attribute="zone"' in text:
            changes += [lambda: self._set_node_attribute(node, "zone", "bad")] * 4
        if "node-health-strategy" in text:
            changes += [self._turn_red] * 6
        if "placement-strategy" in text:
            changes += [lambda: self._set_capacity(node, rng.randint(0, 2))] * 4
        self.description.append("THEN")
        rng.choice(changes)()

    # --- Constraints ---

    def _new_id(self):
        self._id_count += 1
        return f"generated-{self._id_count}"

    def _add_constraint(self, tag, attributes, inner=""):
        xml = f'<{tag} id="{self._new_id()}" {attributes}>{inner}</{tag}>'
        self.root.find("configuration/constraints").append(ET.fromstring(xml))
        self.description.append(xml)

    def _food(self):
        return self.rng.choice([FOOD, FOOD, FOOD, "tag"])

    def _role(self, attribute):
        return self.rng.choice([f'{attribute}="Promoted"'] * 3 + [""])

    def _colocation(self):
        other, score = self.rng.choice(OTHERS), self.rng.choice(SCORES)
        if self.rng.random() < 0.6:
            resources = f'rsc="{self._food()}" {self._role("rsc-role")} with-rsc="{other}"'
        else:
            resources = f'rsc="{other}" with-rsc="{self._food()}" {self._role("with-rsc-role")}'
        self._add_constraint("rsc_colocation", f'{resources} score="{score}"')

    def _order(self):
        rng, other = self.rng, self.rng.choice(OTHERS)
        first, first_action, then, then_action = rng.choice(
            [
                (other, "start", FOOD, "start"),
                (other, "start", FOOD, "promote"),
                (FOOD, "promote", other, "start"),
                (FOOD, "demote", other, "stop"),
                (FOOD, "stop", other, "stop"),
            ]
        )
        option = rng.choice(["", "", "", 'kind="Optional"', 'kind="Serialize"', 'symmetrical="false"'])
        actions = f'first="{first}" first-action="{first_action}" then="{then}" then-action="{then_action}"'
        self._add_constraint("rsc_order", f"{actions} {option}")

    def _resource_set(self, members, options=""):
        references = "".join(f'<resource_ref id="{member}"/>' for member in members)
        return f'<resource_set id="{self._new_id()}" {options}>{references}</resource_set>'

    def _set_constraint(self):
        rng, is_order = self.rng, self.rng.random() < 0.5
        others = rng.sample(OTHERS, rng.randint(1, 2))
        options = rng.choice(["", "", 'sequential="false"', 'action="stop"' if is_order else 'ordering="listed"'])
        if rng.random() < 0.5:
            sets = [self._resource_set(rng.sample([FOOD, *others], len(others) + 1), options)]
        else:
            role = rng.choice(["", 'action="promote"' if is_order else 'role="Promoted"'])
            sets = rng.sample([self._resource_set([FOOD], role), self._resource_set(others, options)], 2)
        if is_order:
            self._add_constraint("rsc_order", "", "".join(sets))
        else:
            self._add_constraint("rsc_colocation", f'score="{rng.choice(SCORES)}"', "".join(sets))

    def _location(self):
        resource = self.rng.choice([FOOD, FOOD, *OTHERS])
        role = self._role("role") if resource == FOOD else ""
        place = f'node="{self.rng.choice(self.nodes)}" score="{self.rng.choice(SCORES)}"'
        self._add_constraint("rsc_location", f'rsc="{resource}" {role} {place}')

    def _ban(self, node, resource=FOOD):
        role = 'role="Promoted"' if resource == FOOD else ""
        self._add_constraint("rsc_location", f'rsc="{resource}" {role} node="{node}" score="-INFINITY"')

    def _rule(self):
        rng, own_id = self.rng, self._new_id()
        expression = rng.choice(
            [
                f'<expression id="{own_id}" attribute="#uname" operation="eq" value="{rng.choice(self.nodes)}"/>',
                f'<expression id="{own_id}" attribute="zone" operation="ne" value="good"/>',
                f'<date_expression id="{own_id}" operation="gt" start="{rng.choice([2020, 2120])}-01-01"/>',
            ]
        )
        rule = f'<rule id="{self._new_id()}" {self._role("role")} score="{rng.choice(SCORES)}">{expression}</rule>'
        self._add_constraint("rsc_location", rng.choice([f'rsc="{FOOD}"', 'rsc-pattern="^food-clone"']), rule)

    def _ticket(self):
        rng = self.rng
        ticket = f'ticket="site" loss-policy="{rng.choice(["demote", "stop", "fence", "freeze"])}"'
        if rng.random() < 0.3:
            self._add_constraint("rsc_ticket", ticket, self._resource_set([FOOD], self._role("role")))
        elif rng.random() < 0.3:
            self._add_constraint("rsc_ticket", f'{ticket} rsc="{rng.choice(OTHERS)}"')
        else:
            self._add_constraint("rsc_ticket", f'{ticket} rsc="{self._food()}" {self._role("rsc-role")}')

    def _revoke_ticket(self):
        self.root.find("status/tickets/ticket_state").attrib |= {"granted": "false", "last-granted": "1"}
        self.description.append("revoke the ticket")

    # --- Options and attributes ---

    def _set_value(self, parent, tag, name, value):
        pairs = parent.find(tag)
        if pairs is None:
            pairs = ET.SubElement(parent, tag, id=self._new_id())
        pairs[:] = [pair for pair in pairs if pair.get("name") != name]
        ET.SubElement(pairs, "nvpair", id=self._new_id(), name=name, value=str(value))
        self.description.append(f"{parent.get('uname') or parent.get('id') or 'cluster'}: {name}={value}")

    def _node(self, name):
        return self.root.find(f"configuration/nodes/node[@uname='{name}']")

    def _resource(self, name):
        return self.root.find(f"configuration/resources//*[@id='{name}']")

    def _set_node_attribute(self, node, name, value):
        self._set_value(self._node(node), "instance_attributes", name, value)

    def _set_meta(self, resource, name, value):
        self._set_value(self._resource(resource), "meta_attributes", name, value)

    def _set_option(self, name, value):
        self._set_value(self.root.find("configuration/crm_config"), "cluster_property_set", name, value)

    def _stickiness(self):
        self._set_meta(self.rng.choice([FOOD, *OTHERS]), "resource-stickiness", self.rng.choice([100, "INFINITY"]))

    def _health(self):
        self._set_option("node-health-strategy", self.rng.choice(["migrate-on-red", "only-green", "progressive"]))

    def _turn_red(self):
        for node in self.rng.sample(self.nodes, self.rng.randint(1, len(self.nodes))):
            self._set_node_attribute(node, "#health-disk", self.rng.choice(["red", "red", "yellow"]))

    def _utilization(self):
        self._set_option("placement-strategy", self.rng.choice(["utilization", "balanced", "minimal"]))
        for resource in ("food", "app", "address"):
            self._set_value(self._resource(resource), "utilization", "cpu", 1)
        self._set_meta(self.rng.choice(["app", FOOD]), "priority", 10)
        for node in self.nodes:
            self._set_capacity(node, self.rng.randint(1, 3))

    def _set_capacity(self, node, cpus):
        self._set_value(self._node(node), "utilization", "cpu", cpus)
