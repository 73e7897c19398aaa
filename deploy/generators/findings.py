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
  writes would not stop. If there is no estimate, `seconds` is null, and `unknown` gives the reason in words.
- If a takeover would end the pause, the estimate is that of the takeover, and its field `without_takeover` has the
  estimate for Pacemaker's own failover. If `takeover_ms` is set but no takeover would happen, `no_takeover` says why.
- `timeouts` has the settings for applications, in seconds. `is_set` is false if the parameter `failover_s` is unset or
  too short. The entry then shows the settings for the value of `failover_s` that the doctor recommends.

With the [exit codes](foodctl.md#exit-codes) 2 and 3, the object has the fields `error` and `code` instead.

## Terms of the pause estimate

`foodctl doctor --pause` estimates how long writes would stop after the loss of a node, as the sum of these terms. It
omits those that are zero.

| term | what the failover waits for |
|---|---|
| `token` | Corosync notices the loss, after 0.9 times its runtime token timeout. |
| `consensus` | Corosync's runtime consensus timeout. |
| `quorum_device` | The quorum device's vote, after 0.8 times `quorum.device.timeout`, minus the two terms above. |
| `transition_delay` | Pacemaker's `transition-delay`. |
| `controller_sleep` | 1 s for pending CIB updates, unless `transition-delay` is at least 30 ms. |
| `controller` | 0.3 s for Pacemaker to plan the recovery and request the fencing. |
| `priority_fencing_delay` | Pacemaker's `priority-fencing-delay`, if it applies to this node. |
| `fence_gate` | The fence gate's wait for the witness, if `takeover_ms` is too long for the terms above. |
| `kdump` | The timeout of a fence_kdump device that is tried first. |
| `device_delay` | Each device's `pcmk_delay_base` and `delay`, and half of the random part up to `pcmk_delay_max`. |
| `sbd_msgwait` | The `msgwait` timeout in the header of sbd's shared disk. |
| `watchdog_timeout` | Pacemaker's `stonith-watchdog-timeout`, if the node has no fence device. |
| `food` | 0.15 s from the fencing report to the first acknowledged write. |
| `silence` | The silence before a takeover: 0.15 s plus a quarter of `takeover_ms`, and at least 0.4 s. |
| `takeover` | 0.1 s from the end of that silence to the first acknowledged write. |

The silence is [longer](../concepts/how-it-works.md#the-takeover) if the node only hangs, or while a node or the witness
runs 0.11.0. The doctor does not know the witness's version.
"""


def reference_page() -> str:
    table = markdown.table(("name", "meaning"), ((f"`{name}`", meaning) for name, meaning in MEANINGS.items()))
    source = "food/foodctl/doctor/finding.py and deploy/generators/findings.py"
    return markdown.page("The doctor's findings", source, INTRODUCTION, table, NODE_NEEDS, _needs_table(), JSON_OUTPUT)


def _needs_table() -> str:
    rows = []
    for need in NEEDS:
        reported_as = f"`{need.reported_as}`" if need.reported_as else "not checked"
        rows.append((need.what, reported_as, f"`{need.comparison.kind}`" if need.comparison else ""))
    return markdown.table(("what", "reported as", "kind"), rows)
