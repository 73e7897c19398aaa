#!/bin/sh
# A Pacemaker alert agent that mails each change of a node's food-health, and the loss of a node. Install it on every
# node as /usr/local/sbin/food-alert, and register it as handbook/guides/monitoring.md shows. Pacemaker runs it as the
# user hacluster.

resource=food
reported=/run/crm/$resource-alert  # a file for each node, with the health that was last reported from here
node=$CRM_alert_node

# Report the health $1 with the details $2. Replace the command to use something other than mail.
report() {
    printf '%s\n' "$2" | mail -s "$resource on $node: $1" "$CRM_alert_recipient"
} 9<&-  # a process that the mailer leaves behind must not keep the lock

# Print the current value of the node's attribute $1, or nothing if it has none.
attribute() {
    attrd_updater --query --all --name "$resource-$1" 2>/dev/null | sed -n "s/.* host=\"$node\" value=\"\(.*\)\"\$/\1/p"
}

mkdir -p "$reported" || exit
exec 9<"$reported"
flock 9  # Pacemaker runs alerts in parallel, and in any order

case $CRM_alert_kind in
    node)
        rm -f "$reported/$node"
        [ "$CRM_alert_desc" != lost ] || report lost "$node has left the cluster, as seen from $(uname -n)."
        ;;
    attribute)
        health=$(attribute health)
        health=${health:-stopped}
        # Whenever one node's value changes, Pacemaker repeats those of all nodes.
        [ "$health" != "$(cat "$reported/$node" 2>/dev/null)" ] || exit 0
        state=$(attribute state)
        report "$health" "${state:-$resource does not run on $node.}" && echo "$health" >"$reported/$node"
        ;;
esac
