# Two servers and a small third machine, here n3, without a fence device: see ../handbook/third-machine.md.
# sbd must run on all three, with their watchdogs. Paste the lines on one node after those of food.pcs.sh.
#
# The first line lets Pacemaker take a lost node for fenced after twice SBD_WATCHDOG_TIMEOUT.
# The second keeps the promoted role off n3. `pcs resource clear` would lift a `pcs resource ban`, but not this one; and
# by the end of its id, `foodctl doctor` knows that it is meant.

pcs property set stonith-watchdog-timeout=10s
cibadmin --create --scope constraints --xml-text '<rsc_location id="food-never-leads" rsc="food-clone" role="Promoted" node="n3" score="-INFINITY"/>'
