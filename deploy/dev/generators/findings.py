"""Generate the reference page of the doctor's findings and its JSON output."""

from __future__ import annotations

from food.foodctl.doctor.finding import MEANINGS
from food.pacemaker.checks.node_needs import NEEDS
from generators import markdown

INTRODUCTION = """\
`foodctl doctor` prints each problem that it finds as a *finding*, with a level, a name and a remedy. A *danger* is an
outage, or something that endangers data or failover, and makes the doctor exit with 1. A *warning* or a *note* does
not change the exit code. The same finding can have different levels in different clusters. What matters most is
whether food has exactly [two members](../concepts/how-it-works.md#two-nodes).
"""
NODE_NEEDS = """\
## What a node needs

Pacemaker copies none of these things to a new machine. The doctor reports those that its own machine lacks, so run it
on every node. Those with a *kind* are reported if another node has had them in the last ten minutes. If a node is to do
without some, name their kinds, as in `pcs node attribute n2 food-does-without=mount,mail`.
"""
JSON_OUTPUT = """\
## JSON output

`foodctl doctor --output json` prints one object, which is shortened and indented here:

```
{"safe": false,
 "findings": [{"level": "danger", "name": "method-cycle", "text": "…", "remedy": "…", "command": "pcs …"}],
 "pause": {
   "estimates": [{"resource": "food", "node": "n2", "primary": true,
                  "terms": [{"name": "token", "seconds": 0.45}, …],
                  "plus_fence_device": true, "unknown": "", "seconds": 2.5, …}, …],
   "advice": [{"setting": "transition-delay", "saves_seconds": 1.0, "text": "…", "command": "crm_attribute …"}],
   "timeouts": [{"resource": "food", "failover_s": 11, "is_set": true, "timeout_s": 14.0, "ttl_s": 21.0,
                 "patroni": {"ttl": 39, …}, "kubernetes": {"leader-elect-lease-duration": 36, …}}]},
 "suggestions": []}
```

- `safe` is false if a finding is a danger.
- Scripts should rely on a finding's `level` (`danger`, `warning` or `note`) and `name`, because `text` and `remedy` may
  be reworded. `command` is the command that applies the remedy, or empty if there is none.
- `suggestions` have the same fields as findings. The text output shows them only on a terminal, or with `--pause`.
- `pause` is present with or without the option `--pause`. In each estimate, `seconds` is the sum of the terms, or 0 if
  writes would not stop. The text output of `--pause` explains each term. If there is no estimate, `seconds` is null,
  and `unknown` gives the reason in words.
- If a takeover would end the pause, the estimate is that of the takeover, and its field `without_takeover` has the
  estimate for Pacemaker's own failover. If `takeover_ms` is set but no takeover would happen, `no_takeover` says why.
- `timeouts` has the settings for applications, in seconds. `is_set` is false if the parameter `failover_s` is unset or
  too short. The entry then shows the settings for the value of `failover_s` that the doctor recommends.

With the [exit codes](foodctl.md#exit-codes) 2 and 3, the object has the fields `error` and `code` instead.
"""


def reference_page() -> str:
    table = markdown.table(("name", "meaning"), ((f"`{name}`", meaning) for name, meaning in MEANINGS.items()))
    source = "food/foodctl/doctor/finding.py and deploy/dev/generators/findings.py"
    return markdown.page("The doctor's findings", source, INTRODUCTION, table, NODE_NEEDS, _needs_table(), JSON_OUTPUT)


def _needs_table() -> str:
    rows = []
    for need in NEEDS:
        reported_as = f"`{need.reported_as}`" if need.reported_as else "not checked"
        rows.append((need.what, reported_as, f"`{need.comparison.kind}`" if need.comparison else ""))
    return markdown.table(("what", "reported as", "kind"), rows)
