"""A machine on which root runs foodctl as a process, with the real paths in private copies of /etc and /var/lib.

It uses no name from food's source, so the programs that run on it test only what users see.
"""

import json
import shlex
import sys

from support.paths import ROOT
from support.real_node import ADDRESS
from support.scratch import in_scratch

SAVED_CIB = "/var/lib/pacemaker/cib/cib.xml"
LIVE_CIB = "/var/lib/live-cib.xml"  # for Pacemaker's tools, which would remove the status section from the saved one
# n1 is promoted. n2 is in standby, and food has stopped there.
CIB = """<cib validate-with="pacemaker-3.7" admin_epoch="0" epoch="1" num_updates="0" dc-uuid="1" have-quorum="1">
<configuration><crm_config/><nodes><node id="1" uname="n1"/><node id="2" uname="n2">
<instance_attributes id="n2"><nvpair id="standby" name="standby" value="on"/></instance_attributes></node></nodes>
<resources><clone id="food-clone">
<meta_attributes id="meta"><nvpair id="promotable" name="promotable" value="true"/></meta_attributes>
<primitive id="food" class="ocf" provider="food" type="food">
<instance_attributes id="parameters">{parameters}</instance_attributes></primitive></clone></resources>
<constraints/></configuration><status>{states}</status></cib>
"""
NODE_STATE = """<node_state id="{0}" uname="n{0}" in_ccm="true" crmd="online" join="member" expected="member">
<lrm id="{0}"><lrm_resources><lrm_resource id="food" class="ocf" provider="food" type="food">
<lrm_rsc_op id="food_last_0" operation="{1}" rc-code="0" op-status="0" call-id="1" interval="0"/>
</lrm_resource></lrm_resources></lrm></node_state>"""
COROSYNC_CONF = f"nodelist {{\n node {{\n name: n1\n nodeid: 1\n ring0_addr: {ADDRESS}\n }}\n}}\n"
# foodctl does not pass on an inherited CIB_file, so each tool gets a wrapper that sets it.
USE_LIVE_CIB = f"""for tool in cibadmin crm_attribute crm_mon crm_resource crm_simulate crm_ticket crm_verify; do
    printf '#!/bin/sh\\nCIB_file=${{CIB_file:-{LIVE_CIB}}} exec /usr/sbin/%s "$@"\\n' $tool |
        install -D /dev/stdin /usr/local/bin/$tool
done"""
# What the programs print that need a running Corosync or Pacemaker
OUTPUTS = {
    "corosync-cmapctl": "nodelist.local_node_pos (u32) = 1\n"
    "nodelist.node.0.name (str) = n1\n"
    "nodelist.node.1.name (str) = n2",
    "attrd_updater": "",
    "crm_node": "n2",
    "crmadmin": '<pacemaker-result><crmd node_name="n1" state="S_IDLE" result="ok"/></pacemaker-result>',
}


class Machine:
    def __init__(self, directory):
        self._directory = directory / "machine"

    def run(self, script):
        """Run a shell script in the checkout. Pacemaker's tools work on the machine's CIB file."""
        return in_scratch(self._directory, f"cd {ROOT}\nexport PATH=/usr/local/bin:$PATH\n{USE_LIVE_CIB}\n{script}")

    def write(self, path, text, mode=0o644):
        done = self.run(f"printf %s {shlex.quote(text)} | install -D -m {mode:o} /dev/stdin {path}")
        assert done.returncode == 0, done.stderr

    def foodctl(self, *words, code=0):
        """Run foodctl, and return its JSON output."""
        done = self.run(shlex.join([sys.executable, "-m", "food.foodctl", "--output=json", *map(str, words)]))
        assert done.returncode == code, (done.stdout, done.stderr)
        return json.loads(done.stdout)

    def join_as_standby(self, primary, **parameters):
        """Make this machine the node n2 of an idle cluster in which the `SampleNode` `primary` is n1."""
        parameters |= {name: primary.environment[f"OCF_RESKEY_{name}"] for name in ("port", "key_file")}
        pairs = "".join(f'<nvpair id="{name}" name="{name}" value="{value}"/>' for name, value in parameters.items())
        states = NODE_STATE.format(1, "promote") + NODE_STATE.format(2, "stop")
        for path in (SAVED_CIB, LIVE_CIB):
            self.write(path, CIB.format(parameters=pairs, states=states))
        self.write("/etc/corosync/corosync.conf", COROSYNC_CONF)
        for program, output in OUTPUTS.items():
            self.write(f"/usr/local/bin/{program}", f"#!/bin/sh\necho {shlex.quote(output)}\n", 0o755)
