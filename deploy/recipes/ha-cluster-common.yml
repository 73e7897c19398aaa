# Variables for Ansible's `ha_cluster` system role: food's parameters, the fence gate and its fencing levels. Use them
# together with ha-cluster-pcs.yml or ha-cluster-crmsh.yml, as ../handbook/guides/install.md#install-with-ansible
# describes.
#
# They are for the nodes n1 and n2 with a witness, and the fence devices fence-n1 and fence-n2. Replace the numbers with
# those that `foodctl setup` has set in your cluster, and add food's other parameters.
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
