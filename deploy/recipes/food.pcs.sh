# Create the food clone with pcs. On one node, paste the lines or run `sh FILE`.
# `foodctl setup` does this too, and adds the settings for production.
#
# Operations, their timeouts and the two monitors' intervals come from the agent. The very first start needs every node in
# Corosync's list to be online.
#
# food cannot run on remote or guest nodes. If the cluster has any, add this rule. It uses cibadmin, because
# pcs 0.11 and 0.12 differ in their syntax for rules:
#   cibadmin --modify --xml-text '<constraints><rsc_location id="food-clone-on-cluster-nodes" rsc="food-clone" resource-discovery="never"><rule id="food-clone-on-cluster-nodes-rule" score="-INFINITY"><expression id="food-clone-on-cluster-nodes-kind" attribute="#kind" operation="ne" value="cluster"/></rule></rsc_location></constraints>'

pcs resource create food ocf:food:food promotable
