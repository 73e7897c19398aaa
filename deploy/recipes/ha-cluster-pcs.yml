# Variables for Ansible's `ha_cluster` system role with pcs: food's clone and the cluster's settings. Use them
# with ha-cluster-common.yml, whose head has the steps. Add your own resources and properties.
ha_cluster_resource_primitives:
  - id: food
    agent: ocf:food:food
    instance_attrs: [{attrs: "{{ food_parameter_attrs }}"}]
    meta_attrs: [{attrs: [{name: priority, value: "1"}]}]
  - "{{ food_gate }}"
  # Keep your fence devices here, and give each one {name: pcmk_delay_base, value: "n1:1s"}.
ha_cluster_resource_clones:
  - {resource_id: food, id: food-clone, promotable: true}
ha_cluster_cluster_properties:
  - attrs: [{name: priority-fencing-delay, value: 5s}]
ha_cluster_node_options:  # every node
  - {node_name: n1, attributes: [{attrs: [{name: master-food, value: "-1000000"}]}]}
  - {node_name: n2, attributes: [{attrs: [{name: master-food, value: "-1000000"}]}]}
