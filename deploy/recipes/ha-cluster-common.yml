# Variables for Ansible's `ha_cluster` system role: food's parameters, the fence gate and its fencing levels.
#
# 1. Let the role create the cluster and its fence devices. If you use sbd, first see below.
# 2. Run install.yml, but without food_short_consensus. The role would undo that change to corosync.conf, and it
#    RESTARTS THE WHOLE CLUSTER whenever that file changes.
# 3. Before the role runs again, add this file and ha-cluster-pcs.yml or ha-cluster-crmsh.yml to its variables, and
#    merge their lists with your own. With pcs, the role deletes whatever its variables do not list.
# 4. Fit the variables to your cluster. They are for the nodes n1 and n2 with a witness, and the fence devices fence-n1
#    and fence-n2. Replace the numbers with those that install.yml has set, which `cibadmin --query --scope
#    configuration` shows, and add food's other parameters. With pcs, if you use --fence-s, list its value as the
#    attribute food-fence-s of every node. With three or more nodes, keep takeover_ms and failover_s, but leave out what
#    only two nodes need: the witness, the fence gate, its fencing levels, priority and the fencing delays.
# 5. With pcs, run `foodctl setup --yes` after each run of the role. That restores the cluster property
#    transition-delay, which you cannot list because pcs rejects its value.
#
# Two nodes with sbd need sbd's start delay (../handbook/guides/install.md#set-sbds-start-delay), which the role turns
# off by default. The role also RESTARTS THE WHOLE CLUSTER whenever sbd's settings change. So list the delay before the
# role runs for the first time:
#
#   ha_cluster_sbd_options:
#     - {name: delay-start, value: 130}
#
# Give a number of seconds and not `yes`, because the role raises the start timeout of sbd.service only for a number.
# The delay must be at least the disk's msgwait. The role sets that to 120 s with crmsh, and by default to 10 s with
# pcs.
#
# For sbd without a disk, also list watchdog-timeout there, and Pacemaker's timeouts in ha_cluster_cluster_properties.
# Use the values in ../handbook/guides/layouts.md#set-up-two-servers-with-only-their-watchdogs.
food_parameter_attrs:
  - {name: witness, value: /etc/food/witness}
  - {name: takeover_ms, value: "1000"}
  - {name: failover_s, value: "22"}
food_gate:
  id: food-gate
  agent: stonith:fence_food_gate
  instance_attrs:
    - attrs:
        - {name: resource, value: food}
        - {name: bound_s, value: "15"}
        - {name: window_s, value: "3"}
        - {name: long_wait_s, value: "300"}
        - {name: max_wait_s, value: "615"}
        - {name: pcmk_host_check, value: static-list}
        - {name: pcmk_host_list, value: n1 n2}
        - {name: pcmk_action_limit, value: "-1"}
        - {name: pcmk_off_retries, value: "1"}
        - {name: pcmk_reboot_retries, value: "1"}
        - {name: pcmk_off_timeout, value: 631s}
        - {name: pcmk_reboot_timeout, value: 631s}
  meta_attrs: [{attrs: [{name: priority, value: "0"}, {name: target-role, value: Started}]}]
ha_cluster_stonith_levels:
  - {level: 1, target: n1, resource_ids: [food-gate]}
  - {level: 2, target: n1, resource_ids: [fence-n1]}
  - {level: 1, target: n2, resource_ids: [food-gate]}
  - {level: 2, target: n2, resource_ids: [fence-n2]}
