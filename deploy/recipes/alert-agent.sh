#!/bin/sh
# A Pacemaker alert agent that mails food's faults, their end, and each change of the primary. Install it on every node
# as /usr/local/sbin/food-alert, and register it as handbook/guides/monitoring.md shows. Pacemaker runs it as the user
# hacluster.

resource=food
# Replace this command to use something other than mail. It gets the subject as $1, the recipient as $2, and the text
# on standard input. If it fails, it is tried again.
mailer='mail -s "$1" "$2"'

recipient=$CRM_alert_recipient
[ -n "$recipient" ] || exit 0
files=/run/crm/$resource-alert-$(echo "$recipient" | cksum | cut -d ' ' -f 1)
PATH=$PATH:/usr/local/bin:/usr/sbin

# `food alert` looks at the whole cluster, whatever the event was. So one alert runs it, a second waits for its turn, in
# case the first has just taken its last look, and all others have nothing to add.
exec 8>>"$files.waiting" 9>>"$files.running"
flock --nonblock 8 || exit 0
flock 9
sleep 1  # the event reaches the CIB, and a failover is not slowed down
exec 8>&-

if error=$(food alert "$resource" "$recipient" "$mailer" 2>&1 9>&-); then
    rm -f "$files.mailed"
    exit 0
fi

# food is broken on this node. Mail each change of food-health, so that no fault goes unnoticed.
echo "$error" >&2
health=$(attrd_updater --query --all --name "$resource-health" 2>&1 | sort)
[ "$health" != "$(cat "$files.mailed" 2>/dev/null)" ] || exit 1
printf '%s\n\n%s\n' "$health" "$error" |
    sh -c "$mailer" food-alert "$resource: the health has changed, and \`food alert\` fails on $(uname -n)" "$recipient" 9>&- &&
    echo "$health" >"$files.mailed"
exit 1
