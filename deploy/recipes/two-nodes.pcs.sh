# Two nodes, with pcs: paste the lines on one node after those of food.pcs.sh; `sh FILE` does the same.
#
# If the nodes lose contact, each tries to fence the other. These lines let the primary win: whoever fences it
# waits for five seconds first. That is also how much longer writes wait when the primary's node really dies, so choose a
# time that is little more than your fence device needs to switch a node off.
#
# The priorities of the two nodes can be equal, for example with a second clone whose primary is on the other node. Then
# that delay does not apply. So the last line lets this node win a tie: its fencing always waits for one second more. It
# replaces the devices' own delays, which Pacemaker adds to the five seconds. Keep device delays below half of that.
# If the other node's name starts with this one's, as db2 does with db, the other node gets that second instead. Before
# Pacemaker 3.0.2, a delay for db would apply to both.
#
# Afterwards, shorten the failover with transition-delay.sh.
#
# Unless you have a quorum device, corosync.conf needs `two_node: 1`, which `pcs cluster setup` writes for two nodes, and no
# `wait_for_all: 0`: with that, a node that boots alone has quorum and fences the other.
#
# With a quorum device (`pcs quorum device add`), there must be no `two_node`, and pcs removes it. The device decides which
# node continues, so you can leave out the lines below, and their delay. food still has two members, and needs fencing.
#
# sbd needs a start delay, and without a disk it resets both nodes if you add a quorum device while the cluster runs: see
# ../handbook/guides/two-nodes.md. With fence_ipmilan, set method=onoff. Before you go live, run
# `foodctl doctor`, and try both: pcs stonith fence n1, then n2.

pcs property set priority-fencing-delay=5s
pcs resource meta food priority=1
for device in $(pcs stonith status | awk '/stonith:/ {print $2}'); do pcs stonith update $device pcmk_delay_base=$(crm_node -l | cut -d' ' -f2 | grep -i ^$(crm_node -n) | sort -f | tail -n1):1s pcmk_delay_max=; done
