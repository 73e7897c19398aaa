#!/bin/sh
# Shortens Corosync's consensus timeout to 600 ms, so that one of two nodes takes over 3 s sooner. It works with pcs, with
# crmsh and with a hand-edited corosync.conf, and needs no pcsd. See ../handbook/guides/faster-failover.md.
#
# First upgrade and restart food on BOTH nodes: with this timeout, 0.3.0 and older can miss that their node was suspended
# and fenced. A node that pauses for about 3 s is then fenced, instead of after about 6 s.
#
#   sh two-nodes-consensus.sh set             # on both nodes
#   corosync-cfgtool -R                       # then on one node
#   sh two-nodes-consensus.sh verify          # then on both nodes: different values shift the fence race
#
# Undo it before you add a third node, or go back to an older food: the same steps with `unset` and `verify-unset`.

set -eu

CONF=${COROSYNC_CONF:-/etc/corosync/corosync.conf}
CONSENSUS_MS=600
TOKEN_MS_MIN=3000 # with less, a node can be fenced after a pause that is too short for the hardware clock to show
SETTING='^[[:space:]]*(totem\.)?consensus[[:space:]]*:'
SECTION='^[[:space:]]*totem[[:space:]]*\{[[:space:]]*$'

fail() {
    echo "$0: $*" >&2
    exit 1
}

runtime_ms() {
    line=$(corosync-cmapctl -g "runtime.config.totem.$1") || fail "cannot read Corosync's $1 timeout: start Corosync"
    echo "${line##* }"
}

check_cluster() {
    token_ms=$(runtime_ms token)
    nodes=$(corosync-cmapctl nodelist.node. | cut -d. -f3 | sort -u | wc -l)
    [ "$nodes" = 2 ] || fail "Corosync lists $nodes nodes, but a short consensus is for exactly 2: keep the default"
    [ "$token_ms" -ge $TOKEN_MS_MIN ] ||
        fail "the token timeout is $token_ms ms, below $TOKEN_MS_MIN ms: raise it, or keep the default consensus"
}

case ${1:-} in
set)
    check_cluster
    grep -Eq "$SECTION" "$CONF" || fail "$CONF has no line 'totem {': add 'consensus: $CONSENSUS_MS' to that section by hand"
    sed -E -i --follow-symlinks -e "/$SETTING/d" -e "/$SECTION/a\\    consensus: $CONSENSUS_MS" "$CONF"
    echo "$CONF is changed. Once it is on both nodes, run on one of them: corosync-cfgtool -R"
    ;;
unset)
    sed -E -i --follow-symlinks "/$SETTING/d" "$CONF"
    echo "$CONF is changed. Once it is on both nodes, run on one of them: corosync-cfgtool -R"
    ;;
verify)
    check_cluster
    consensus_ms=$(runtime_ms consensus)
    [ "$consensus_ms" = $CONSENSUS_MS ] && grep -Eq "${SETTING}[[:space:]]*${CONSENSUS_MS}[[:space:]]*\$" "$CONF" ||
        fail "consensus must be $CONSENSUS_MS ms in Corosync (it is $consensus_ms ms) and in $CONF: run 'set', then reload"
    echo "consensus is $consensus_ms ms on this node"
    echo "token is $token_ms ms on this node: it must be the same on the other node"
    ;;
verify-unset)
    token_ms=$(runtime_ms token)
    consensus_ms=$(runtime_ms consensus)
    [ "$consensus_ms" -gt "$token_ms" ] && ! grep -Eq "$SETTING" "$CONF" ||
        fail "consensus must exceed $token_ms ms (it is $consensus_ms ms), and be absent from $CONF: run 'unset', then reload"
    echo "consensus is $consensus_ms ms on this node"
    ;;
*)
    echo "usage: sh $0 set|verify|unset|verify-unset" >&2
    exit 2
    ;;
esac
