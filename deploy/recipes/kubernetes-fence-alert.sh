#!/bin/sh
# A Pacemaker alert agent that taints a fenced Kubernetes node as out of service, so that its StatefulSets' pods can
# start on another node. It removes the taint when the node is back. guides/kubernetes.md says how to install it.
#
# Use it only if the fencing turns the node's power off. A false report of a fencing can run a pod twice.
#
# Pacemaker runs it as hacluster on every remaining node, and logs its errors. It retries until the alert's timeout.
set -u
PATH=$PATH:/usr/local/bin:/usr/bin:/usr/sbin
unset CIB_shadow CIB_file CIB_port # crm_mon would show another CIB than the live one
CREDENTIALS=/etc/food/fence-alert.conf
KEY=node.kubernetes.io/out-of-service
VALUE=pacemaker # tells this agent's taint from one that an operator has set
CALL_S=10       # the longest wait for kubectl
RETRY_S=2
CLOCK_SKEW_S=5    # how far the fenced node's clock may be ahead of this one's
NOT_CONNECTED=102 # crm_node's exit code once Pacemaker's controller has stopped

node=$(echo "${CRM_alert_node:?Pacemaker runs this script as an alert agent}" | tr '[:upper:]' '[:lower:]')

kube() {
    timeout $CALL_S kubectl --kubeconfig=$CREDENTIALS --cache-dir=/dev/null "$@"
}

# Set `members` to the cluster's members, one per line. They include the Pacemaker Remote nodes that are online, which
# crm_node does not list. Set `remotes` to all Pacemaker Remote nodes, except guests, which are never reported as fenced.
read_members() {
    listed=$(crm_node --list)
    case $? in
        0) ;;
        $NOT_CONNECTED) exit 1 ;; # Pacemaker's shutdown would wait for this script
        *) return 1 ;;
    esac
    status=$(crm_mon --output-as=xml --exclude=all --include=nodes) || return
    remote_lines=$(echo "$status" | grep '<node .* type="remote"' | grep -v ' id_as_resource=')
    remotes=$(echo "$remote_lines" | names_in_xml)
    members=$(
        echo "$listed" | awk '$3 == "member" { print tolower($2) }'
        echo "$remote_lines" | grep ' online="true"' | grep ' unclean="false"' | names_in_xml
    )
}

names_in_xml() {
    sed -n 's/.* name="\([^"]*\)".*/\1/p' | tr '[:upper:]' '[:lower:]'
}

is_remote() {
    echo "$remotes" | grep -qxF "$node"
}

is_member() {
    echo "$members" | grep -qxF "$node"
}

# Set `taint` to =VALUE if the node has the out-of-service taint, and otherwise to nothing.
read_taint() {
    taints=$(kube get node "$node" --ignore-not-found \
        --output='jsonpath={.kind}{"\n"}{range .spec.taints[*]}{.key}:{.effect}={.value}{"\n"}{end}') || return
    if [ -z "$taints" ]; then
        echo "Kubernetes has no node $node: a node needs the same name in Pacemaker and in Kubernetes" >&2
        exit 1
    fi
    taint=$(echo "$taints" | sed -n "s|^$KEY:NoExecute||p")
}

add_taint() {
    read_members && read_taint || return
    # A kubelet that has reached the API since the fencing may run its pods again, so the node is not out of service.
    renewed=$(kube get lease "$node" --namespace=kube-node-lease --output='jsonpath={.spec.renewTime}') || return
    renewed_s=$(date --date="$renewed" +%s) || return
    [ "$renewed_s" -le $((CRM_alert_timestamp_epoch + CLOCK_SKEW_S)) ] || return 0
    # A node that was fenced while it worked stays a member for a moment. If it has rejoined instead, the alert that
    # would remove the taint has passed.
    ! is_member || return
    [ -n "$taint" ] || kube taint node "$node" "$KEY=$VALUE:NoExecute"
}

remove_taint() {
    read_members || return
    if ! is_member; then
        # The alert for a remote node can arrive before the CIB shows it as online, so retry. Any other node was lost
        # again, and may have been tainted again.
        ! is_remote
        return
    fi
    read_taint || return
    [ "$taint" != "=$VALUE" ] || kube taint node "$node" "$KEY:NoExecute-"
}

# Alerts run concurrently. With the lock, one that has seen an older membership cannot undo the work of a later one.
# Whoever can read a file can lock it, so the lock is on the file that only hacluster can read.
retry() {
    until flock 9 && "$1"; do
        flock --unlock 9
        sleep $RETRY_S
    done 9<$CREDENTIALS
}

# Pacemaker reports an unfencing as a fencing, too, and only the description tells them apart.
# After a start of the whole cluster, there may be no alert for a new member, but there is one when it starts a resource.
case ${CRM_alert_kind-}:${CRM_alert_rc-}:${CRM_alert_task-}:${CRM_alert_desc-} in
    "fencing:0:st_notify_fence:Operation reboot "* | "fencing:0:st_notify_fence:Operation off "*) retry add_taint ;;
    node:*:member | resource:0:start:*) retry remove_taint ;;
esac
