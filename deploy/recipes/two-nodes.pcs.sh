# The fencing delays of two nodes, with pcs: paste the lines on one node after those of food.pcs.sh, or run `sh FILE`.
# `foodctl setup` does this too, and also checks the fencing and the quorum: see ../handbook/guides/setup.md.
#
# If the nodes lose contact, each tries to fence the other. Whoever fences the primary waits for five seconds first,
# which suits a fence device that turns a node off within three. The last line breaks a tie between equal priorities,
# and replaces the devices' own delays. Of the names db and db2 it takes db2: before Pacemaker 3.0.2, db matches both.

pcs property set priority-fencing-delay=5s
pcs resource meta food priority=1
for device in $(pcs stonith status | awk '/stonith:/ {print $2}'); do pcs stonith update $device pcmk_delay_base=$(crm_node -l | cut -d' ' -f2 | grep -i ^$(crm_node -n) | sort -f | tail -n1):1s pcmk_delay_max=; done
