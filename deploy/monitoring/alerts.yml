# Prometheus alert rules for conditions that break one of food's guarantees, or soon will. Each has a remedy. The pages
# that they name are in /usr/share/doc/food/deploy on every node that has the package.
groups:
  - name: food
    rules:
      - alert: FoodNobodyServes
        # The last part is for a Prometheus that reads several clusters.
        expr: >-
          max by (job, cluster) (food_primary_known) == 0 or absent(food_primary_known)
          or max by (job, cluster) (up{job=~"food|food-etcd"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node reaches both a primary and a majority, so nothing can be written or read. Or Prometheus reaches no node.
          remedy: "`crm_mon -A1f` shows what each node waits for; handbook/guides/outage.md says what to do. If food works, check the scrape's certificates and the firewall."

      - alert: FoodWritesWait
        expr: max by (job, cluster) (food_trouble{kind="writes"}) == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: >-
            A node is primary, but acknowledges no write.
            {{- range printf "max by (node, why) (food_trouble{kind='writes', job=%q, cluster=%q})" $labels.job $labels.cluster | query }}
            {{ .Labels.node }}: {{ .Labels.why }}.
            {{- end }}
          remedy: Fix the cause in the summary. Writes then resume automatically.

      - alert: FoodTrouble
        expr: max by (job, cluster) (food_trouble{kind!~"backup|limits|slow_link"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            A node reports a health condition in food-state.
            {{- range printf "max by (node, why) (food_trouble{job=%q, cluster=%q}) == 1" $labels.job $labels.cluster | query | sortByLabel "node" }}
            {{ .Labels.node }}: {{ .Labels.why }}.
            {{- end }}
          remedy: "handbook/reference/conditions.md explains each text, and `foodctl doctor` names a command where there is one."

      - alert: FoodTwoPrimaries
        expr: count by (job, cluster) (food_primary == 1) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Two nodes that do not reach each other are both primary. Fencing reported one as off, but it is still running. In a two-node cluster, both may accept writes.
          remedy: "Run `crm_mon -A1` on each node: `food-state` shows its epoch. Power off the node with the lower epoch. In a two-node cluster, put it in standby before it starts again, and run `foodctl reinit NODE` there. Keep the old store: it may have writes that its peer lacks."

      - alert: FoodNodeDown
        expr: food_up == 0 or up{job=~"food|food-etcd"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "food does not respond on {{ $labels.instance }}. It failed or was stopped, or the node is off: Pacemaker fences it if food cannot be stopped."
          remedy: "`crm_mon -A1f` on another node shows which, and the reason. Start the node, or remove the cause and run `crm_resource --wait && crm_resource --cleanup --resource food`."

      - alert: FoodFailed
        expr: increase(food_failures_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "food has failed on {{ $labels.instance }} within the last hour, and Pacemaker had to restart it."
          remedy: "`journalctl -t food` there says why, and what to do about it. Then run `crm_resource --wait && crm_resource --cleanup --resource food`."

      - alert: FoodOnOneDisk
        expr: food_alone == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} continues alone: new writes are on one disk only."
          remedy: Bring the other node back. It rejoins and catches up automatically.

      - alert: FoodNoFailover
        # The reasons are queried in the annotation. As labels of the alert, each new reason would restart the `for` period.
        expr: food_failover_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            food is available, but the loss of one node could stop it.
            {{- range printf "food_failover_blocked{instance=%q} == 1" $labels.instance | query | sortByLabel "lost" }}
            Losing {{ .Labels.lost }} would stop writes: {{ .Labels.why }}.
            {{- end }}
          remedy: "Fix the cause in the summary. `foodctl status` shows it too, and `foodctl doctor` checks the cluster's configuration."

      - alert: FoodNoTakeover
        expr: food_takeover_ready == 0 unless food_failover_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "No backup node would take over from {{ $labels.instance }}. After its loss, writes would wait for Pacemaker."
          remedy: "`foodctl check` names the cause, and `foodctl doctor` checks the cluster's configuration."

      - alert: FoodMembersMissing
        expr: food_members_in_sync < food_members and on (instance) food_primary == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Some members are unreachable, or lag far behind. Another failure may stop the service.
          remedy: "`foodctl status` names them, and a command if one is needed. Otherwise start food there, or let it catch up."

      - alert: FoodStateDiffers
        expr: food_members_differing > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} and another node hold different data after applying the same writes."
          remedy: "Delete no data directory. Run `foodctl collect` on both nodes, then do what handbook/guides/recovery.md says under \"States that differ\"."

      - alert: FoodNoSpace
        expr: food_no_space == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full. As primary, it accepts only deletes."
          remedy: Free up space for the data directory, or move the primary to a node with more free space.

      - alert: FoodNearlyFull
        expr: food_size_bytes >= 0.8 * food_quota_bytes and food_primary == 1 and food_full == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The store has used 80 % of its quota, or more.
          remedy: "Delete keys, or raise the quota. `foodctl status` shows what determines the quota."

      - alert: FoodFull
        expr: food_full == 1 and food_primary == 1
        labels: {severity: critical}
        annotations:
          summary: The store is at its quota, and rejects writes that would increase its size.
          remedy: "Delete keys, or raise the quota. `foodctl status` shows what determines the quota."

      - alert: FoodNearLimit
        # The node applies each limit's own threshold. food_limit_used and food_limit_max show the trend.
        expr: max by (job, cluster, node, why) (food_trouble{kind="limits"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: {{ $labels.why }}."
          remedy: Do what the summary says. At the limit, further requests of every client wait or are refused.

      - alert: FoodImportUnfinished
        expr: food_importing == 1 and food_primary == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A restore is unfinished and blocks requests.
          remedy: "`foodctl status` shows its progress. If it was interrupted, run the same `foodctl restore` again, or `foodctl restore --give-up`."

      - alert: FoodBackupMissing
        expr: max by (job, cluster, node, why) (food_trouble{kind="backup"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: {{ $labels.why }}."
          remedy: "`journalctl -u 'food-backup@*'` on that node shows each run. The next successful backup clears the alert."

      - alert: FoodCertificateExpires
        expr: food_etcd_certificate_renewal_timestamp_seconds < time()
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.parameter }} of {{ $labels.instance }} expires soon, or has expired."
          remedy: "Replace the file; food needs no restart. `foodctl check` on that node shows the date."

      - alert: FoodSlowDisk
        expr: rate(food_save_seconds_total[5m]) / rate(food_saves_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A write to the disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} on average."
          remedy: "Look for a failing disk, or for other programs that write to it: see handbook/guides/monitoring.md#deal-with-a-slow-disk-or-network."

      - alert: FoodSlowLink
        expr: max by (job, cluster, node) (food_trouble{kind="slow_link"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            A link of {{ $labels.node }} is slow.
            {{- range printf "max by (why) (food_trouble{kind='slow_link', job=%q, cluster=%q, node=%q})" $labels.job $labels.cluster $labels.node | query }}
            {{ .Labels.why }}.
            {{- end }}
          remedy: "Look for packet loss or a saturated link: see handbook/guides/monitoring.md#deal-with-a-slow-disk-or-network."

      - alert: FoodSlowCommits
        expr: histogram_quantile(0.99, rate(food_commit_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1 % of the writes on {{ $labels.instance }} take longer than 500 ms to commit."
          remedy: Compare the disk sync latency of all nodes. If every disk is fast, check the network and the CPU load.

      - alert: FoodFailsOver
        expr: max by (job, cluster) (food_unplanned_promotions) > 3
        labels: {severity: warning}
        annotations:
          summary: The primary role has moved more than three times within an hour, not counting planned moves.
          remedy: "`foodctl history` shows the reason for each move."

      - alert: FoodRefusesClients
        expr: sum by (job, cluster, instance) (food_refused_connections{reason=~"made for another key|key not admitted"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses connections: a client or node has the wrong key."
          remedy: "`journalctl -t food` there names its address. Give a client a new key file (`foodctl client-key`). `food-keys` in `crm_mon -A1` must be the same on all nodes."
