# food with pcs. Paste the lines on one node; `sh FILE` does the same.
#
# Operations, their timeouts and the two monitors' intervals come from the agent. The very first start needs every node of
# Corosync's list once.
#
# food cannot run on remote or guest nodes. If the cluster has any, add:
#   pcs constraint location food-clone rule resource-discovery=never score=-INFINITY '#kind' ne cluster

pcs resource create food ocf:food:food promotable
