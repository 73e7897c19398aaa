# Shortens the recovery from a node loss, on any cluster, with pcs or crmsh. Paste the line on one node.
# `foodctl setup` does this too.
#
# After a node loss, Pacemaker's controller often starts to plan while its own updates of the CIB are still pending. It
# then waits for a whole second. This delay lets the updates finish first. It applies to all resources of the cluster:
# see ../handbook/reference/cluster-commands.md. `pcs property set` rejects milliseconds, which Pacemaker accepts.
# To undo it: crm_attribute --name transition-delay --delete

crm_attribute --name transition-delay --update 30ms
