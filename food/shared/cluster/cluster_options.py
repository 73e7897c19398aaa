"""Read Pacemaker's cluster options as Pacemaker does, and build the commands that change them.

The guardian and the doctor both use this module. It imports nothing, so that the guardian starts fast.
Callers name an option by its old name, such as `stonith-enabled`, which every version of Pacemaker knows. The
commands use the name that the cluster's feature set prefers, because Pacemaker warns of a deprecated one.
"""

from __future__ import annotations

INFINITY = 1_000_000  # the greatest score
PROMOTED = ("Promoted", "Master")  # the role's name, and the former one, which Pacemaker 2.1 can still be built with
# A meta attribute of the clone (food/guardian/controllers/clone_record.py). crmsh warns of any name that it does not
# know. It knows this one, which Pacemaker does not use.
HAD_DATA_NAME, HAD_DATA_VALUE = "clone-state", "food-had-data"
HAD_DATA = f"{HAD_DATA_NAME}={HAD_DATA_VALUE}"
FIRST_SET = "cib-bootstrap-options"  # takes precedence over the other sets, whatever their scores
# The feature sets of Pacemaker's releases. The CIB has that of the DC, which is the oldest Pacemaker in the cluster.
PACEMAKER_3_0_0, PACEMAKER_3_0_2 = (3, 20, 0), (3, 20, 5)
# From 3.0.2 on, these new names override the old ones. Older versions ignore them, but tools write them anyway.
NEW_NAMES = {
    "fence-reaction": "fencing-reaction",
    "stonith-enabled": "fencing-enabled",
    "stonith-action": "fencing-action",
    "stonith-max-attempts": "fencing-max-attempts",
    "stonith-timeout": "fencing-timeout",
    "stonith-watchdog-timeout": "fencing-watchdog-timeout",
}


def is_true(value: str | None) -> bool:
    return (value or "").lower() in ("true", "yes", "y", "on", "1")


def is_false(value: str | None) -> bool:
    return (value or "").lower() in ("false", "no", "n", "off", "0")


def score(text: str | None) -> int:
    """Parse a Pacemaker score. As in Pacemaker, text after the number is ignored, and invalid text counts as 0."""
    text = (text or "").strip()
    unsigned = text[1:] if text.startswith(("+", "-")) else text
    digits = unsigned.removesuffix(unsigned.lstrip("0123456789"))
    size = INFINITY if unsigned == "INFINITY" else int(min(float(digits or 0), INFINITY))
    return -size if text.startswith("-") else size


class NvSet:
    """A set of name-value pairs in the CIB, such as a cluster_property_set."""

    def __init__(self, fields: dict[str, str], *, has_rule: bool = False) -> None:
        """Create an empty set from its XML attributes."""
        self.id = fields.get("id", "")
        self.score = score(fields.get("score"))
        self.has_rule = has_rule
        self.values: dict[str, str] = {}

    def add(self, fields: dict[str, str]) -> None:
        """Add an nvpair, given its XML attributes. The first one with a name counts, even if its value is empty."""
        if fields.get("value", "#default").lower() != "#default":
            self.values.setdefault(fields.get("name", ""), fields["value"])


def by_precedence(sets: list[NvSet]) -> list[NvSet]:
    """Sort sets that are in document order: the highest score comes first, and among equals the last set."""
    return sorted(sets, key=lambda nvset: nvset.score)[::-1]


class ClusterOptions:
    """The cluster options of one CIB. Rules are not evaluated, so a set with a rule may or may not apply."""

    def __init__(self, feature_set: str, sets: list[NvSet]) -> None:
        """Take the CIB's attribute crm_feature_set, and its cluster_property_sets in document order."""
        self.feature_set = tuple(map(score, feature_set.split(".")))
        self._first_in_document = sets[0] if sets else None
        self._sets = sorted(by_precedence(sets), key=lambda nvset: nvset.id != FIRST_SET)

    def get(self, name: str) -> str | None:
        """Return the option's value while no rule applies, or None if it is not set."""
        return next(
            (nvset.values[actual_name] for actual_name, nvset in self._definitions(name) if not nvset.has_rule), None
        )

    def name_in_effect(self, name: str) -> str:
        """Return the name under which the option has the value that `get` returns, or else its preferred name."""
        names = (actual_name for actual_name, nvset in self._definitions(name) if not nvset.has_rule)
        return next(names, self._names(name)[0])

    def overrides_by_rule(self, name: str) -> dict[str, str]:
        """Return the values that replace the result of `get` while a rule applies, by the ID of their set."""
        overrides: dict[str, str] = {}
        for actual_name, nvset in self._definitions(name):
            if not nvset.has_rule:
                break
            overrides.setdefault(nvset.id, nvset.values[actual_name])
        return overrides

    def command(self, name: str, value: str, *, has_pcs: bool = True) -> str:
        """Return the shell command that makes `value` take effect, or restores the default if `value` is empty."""
        preferred = self._names(name)[0]
        definitions = self._definitions(name)
        without_rule = [(actual_name, nvset) for actual_name, nvset in definitions if not nvset.has_rule]
        # pcs changes only the first set. It accepts the names that the installed Pacemaker lists.
        if has_pcs and without_rule in ([], [(preferred, self._first_in_document)]):
            return f"pcs property set {preferred}={value}"

        def crm_attribute(actual_name: str, nvset: NvSet | None, change: str) -> str:
            is_ambiguous = sum(other == actual_name for other, _ in definitions) > 1
            set_name = f"--set-name {nvset.id} " if nvset and is_ambiguous else ""
            return f"crm_attribute --name {actual_name} {set_name}{change}"

        if not value:  # deleting only the value in effect would uncover the next one
            commands = [crm_attribute(actual_name, nvset, "--delete") for actual_name, nvset in reversed(without_rule)]
            return " && ".join(commands) or crm_attribute(preferred, None, "--delete")
        in_effect = next((nvset for actual_name, nvset in without_rule if actual_name == preferred), None)
        # The deprecated name goes last, so that the default never applies in between.
        commands = [crm_attribute(preferred, in_effect, f"--update {value}")]
        commands += [crm_attribute(other, nvset, "--delete") for other, nvset in without_rule if other != preferred]
        return " && ".join(commands)

    def _names(self, name: str) -> tuple[str, ...]:
        """Return the names under which Pacemaker reads the option, the preferred one first."""
        if name in NEW_NAMES and self.feature_set >= PACEMAKER_3_0_2:
            return NEW_NAMES[name], name
        return (name,)

    def _definitions(self, name: str) -> list[tuple[str, NvSet]]:
        """Return (name, set) for each nvpair that Pacemaker reads for the option, in order of precedence."""
        names = self._names(name)
        return [(actual_name, nvset) for actual_name in names for nvset in self._sets if actual_name in nvset.values]
