#!/bin/sh
# Shortens Corosync's consensus timeout to 600 ms, or restores the default. THE SHORT TIMEOUT IS NOT RECOMMENDED: one of
# two nodes takes over 3 s sooner, but a shorter network outage or stall gets a node fenced. To limit that, `set` also
# makes knet bring a link back up sooner. A suspended node may also fence its peer when it resumes, and writes then wait
# until the peer has booted. It is only for two nodes without a quorum device.
# See ../handbook/guides/layouts.md#set-up-two-servers-without-a-witness.
#
# The script works with pcs, with crmsh and with a hand-edited corosync.conf, and needs no pcsd.
#
#   sh two-nodes-consensus.sh set             # on both nodes
#   corosync-cfgtool -R                       # then on one node
#   sh two-nodes-consensus.sh verify          # then on both nodes: different values shift the fence race
#
# Repeat these steps whenever you add a Corosync link.
# Undo it before you add a third node: the same steps with `unset` and `verify-unset`.
#
# Never set `consensus: 600` alone, or an outage of about one second can get a node fenced. If you generate
# corosync.conf, also add `knet_ping_interval: 200`, `knet_ping_timeout: 1500` and `knet_pong_count: 1` to an
# `interface` section for each link.

set -eu

CONF=${COROSYNC_CONF:-/etc/corosync/corosync.conf}
CONSENSUS_MS=600
PING_INTERVAL_MS=200
PING_TIMEOUT_MS=1500
PONG_COUNT=1
TOKEN_MS_MIN=3000 # with less, a node can be fenced after a pause that is too short for the hardware clock to show
KNET="knet_ping_interval: $PING_INTERVAL_MS, knet_ping_timeout: $PING_TIMEOUT_MS, knet_pong_count: $PONG_COUNT"
SECTION='^[[:space:]]*totem[[:space:]]*\{[[:space:]]*$'

fail() {
    echo "$0: $*" >&2
    exit 1
}

cmap_value() { # KEY
    line=$(corosync-cmapctl -g "$1" 2>/dev/null) && echo "${line##* }"
}

runtime_ms() {
    cmap_value "runtime.config.totem.$1" || fail "cannot read Corosync's $1 timeout: start Corosync"
}

knet_links() {
    case $(cmap_value totem.transport) in
    udp*) ;;
    *) corosync-cmapctl nodelist.node. | sed -n 's/^[^ ]*\.ring\([0-9]\)_addr .*/\1/p' | sort -u | xargs ;;
    esac
}

has_knet_settings() { # LINK: whether Corosync runs with them
    [ "$(cmap_value "runtime.config.totem.interface.$1.knet_ping_interval")" = $PING_INTERVAL_MS ] &&
        [ "$(cmap_value "runtime.config.totem.interface.$1.knet_ping_timeout")" = $PING_TIMEOUT_MS ] &&
        [ "$(cmap_value "totem.interface.$1.knet_pong_count")" = $PONG_COUNT ]
}

check_cluster() {
    token_ms=$(runtime_ms token)
    nodes=$(corosync-cmapctl nodelist.node. | cut -d. -f3 | sort -u | wc -l)
    [ "$nodes" = 2 ] || fail "Corosync lists $nodes nodes, but a short consensus is for exactly 2: keep the default"
    [ "$token_ms" -ge $TOKEN_MS_MIN ] ||
        fail "the token timeout is $token_ms ms, below $TOKEN_MS_MIN ms: raise it, or keep the default consensus"
}

# Print the file with this script's settings (`set LINKS`) or without them (`unset`). Settings that are already right
# stay where they are. An operator's own knet settings are never removed or replaced: `set` fails with 3 instead.
edited() {
    awk -v verb="$1" -v links="${2:-}" -v consensus="$CONSENSUS_MS" -v knet="$KNET" '
        function print_knet_settings(    i) {
            for (i = 1; i <= count; i++) if (!(names[i] in found)) print "        " settings[i]
        }
        function end_interface(    i, matching) {
            for (i = 1; i <= count; i++) matching += (names[i] in found) && found[names[i]] == wanted[names[i]]
            if (verb == "unset" && matching == count) {
                if (has_other) printf "%s%s\n", without_knet, $0
                return
            }
            printf "%s", section
            if (verb == "set" && index(" " links " ", " " link " ")) {
                for (i in found) if (found[i] != wanted[i]) exit 3
                print_knet_settings()
                configured[link] = 1
            }
            print
        }
        function end_totem(    i, numbers, total) {
            if (!has_consensus) print "    consensus: " consensus
            has_consensus = 1
            split("", found)
            total = split(links, numbers, " ")
            for (i = 1; i <= total; i++) {
                if (numbers[i] in configured) continue
                print "    interface {\n        linknumber: " numbers[i]
                print_knet_settings()
                print "    }"
                configured[numbers[i]] = 1
            }
        }
        BEGIN {
            count = split(knet, settings, ", ")
            for (i = 1; i <= count; i++) { split(settings[i], pair, ": "); names[i] = pair[1]; wanted[pair[1]] = pair[2] }
        }
        { text = $0; gsub(/[ \t\r]/, "", text); split(text, pair, ":"); is_comment = text ~ /^#/ }
        !is_comment && text ~ /\{$/ { path = path "/" substr(text, 1, length(text) - 1) }
        path == "/totem/interface" && text == "interface{" {
            section = without_knet = $0 "\n"; link = has_other = 0; split("", found)
            next
        }
        text == "}" {
            closed = path; sub(/\/[^\/]*$/, "", path)
            if (closed == "/totem/interface") { end_interface(); next }
            if (closed == "/totem" && verb == "set") end_totem()
        }
        path == "/totem/interface" {
            section = section $0 "\n"
            if (pair[1] in wanted) { found[pair[1]] = pair[2]; next }
            without_knet = without_knet $0 "\n"
            if (pair[1] == "linknumber" || pair[1] == "ringnumber") link = pair[2]
            else if (text != "") has_other = 1
            next
        }
        pair[1] == "consensus" || pair[1] == "totem.consensus" {
            if (verb == "unset" || has_consensus || path != "/totem" || pair[2] != consensus) next
            has_consensus = 1
        }
        { print }
    ' "$CONF"
}

is_in_file() { # the arguments of `edited`
    [ "$(edited "$@")" = "$(cat "$CONF")" ]
}

# Replace the file in one step, and only with one that Corosync accepts: otherwise it would not start again.
replace_file() { # the arguments of `edited`
    target=$(readlink -f "$CONF")
    draft=$(mktemp "$target.XXXXXX")
    trap 'rm -f "$draft"' EXIT
    cp -a "$target" "$draft"
    edited "$@" >"$draft" ||
        fail "$CONF has other knet timers than a short consensus needs ($KNET): remove yours, or keep the default consensus"
    hint="Its log has the reason. For example, 'join' must not exceed the consensus timeout."
    complaint=$(corosync -t -c "$draft" 2>&1) || # it prints nothing with `to_stderr: no`
        fail "$CONF is unchanged, because Corosync rejects the result. ${complaint:-$hint}"
    if ! cmp -s "$draft" "$target"; then
        sync "$draft"
        mv "$draft" "$target"
    fi
    echo "$CONF is changed. Once it is on both nodes, run on one of them: corosync-cfgtool -R"
}

case ${1:-} in
set)
    check_cluster
    grep -Eq "$SECTION" "$CONF" ||
        fail "$CONF has no line 'totem {': add 'consensus: $CONSENSUS_MS' by hand, and for each link $KNET"
    replace_file set "$(knet_links)"
    ;;
unset)
    replace_file unset
    ;;
verify)
    check_cluster
    consensus_ms=$(runtime_ms consensus)
    links=$(knet_links)
    [ "$consensus_ms" = $CONSENSUS_MS ] ||
        fail "consensus must be $CONSENSUS_MS ms in Corosync, but is $consensus_ms ms: run 'set', then reload"
    for link in $links; do
        has_knet_settings "$link" || fail "link $link must have $KNET in Corosync: run 'set', then reload"
    done
    is_in_file set "$links" ||
        fail "$CONF must have 'consensus: $CONSENSUS_MS', and for each link $KNET: run 'set', then reload"
    echo "consensus is $consensus_ms ms on this node"
    echo "token is $token_ms ms on this node: it must be the same on the other node"
    ;;
verify-unset)
    token_ms=$(runtime_ms token)
    consensus_ms=$(runtime_ms consensus)
    [ "$consensus_ms" -gt "$token_ms" ] ||
        fail "consensus must exceed $token_ms ms, but is $consensus_ms ms: run 'unset', then reload"
    for link in $(knet_links); do
        ! has_knet_settings "$link" || fail "link $link still has $KNET in Corosync: run 'unset', then reload"
    done
    is_in_file unset || fail "$CONF still sets consensus, or $KNET: run 'unset', then reload"
    echo "consensus is $consensus_ms ms on this node"
    ;;
*)
    echo "usage: sh $0 set|verify|unset|verify-unset" >&2
    exit 2
    ;;
esac
