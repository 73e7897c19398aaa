# Two servers and a small third machine, here n3, without a fence device: see
# ../handbook/guides/layouts.md#set-up-two-servers-and-a-small-third-machine.
# sbd must run on all three, with their watchdogs. Paste the lines on one node once the clone exists.
#
# The first line lets Pacemaker consider a lost node fenced after twice SBD_WATCHDOG_TIMEOUT.
# The second keeps the promoted role off n3. `pcs resource clear` would lift a `pcs resource ban`, but not this constraint.
# The suffix -never-leads in its ID and its rule's ID tells food that the ban is deliberate. It uses a rule because a CIB
# schema before 3.7 accepts the role name Promoted only there.

pcs property set stonith-watchdog-timeout=10s
cibadmin --create --scope constraints --xml-text '<rsc_location id="food-never-leads" rsc="food-clone"><rule id="food-rule-never-leads" role="Promoted" score="-INFINITY"><expression id="food-third-machine" attribute="#uname" operation="eq" value="n3"/></rule></rsc_location>'
