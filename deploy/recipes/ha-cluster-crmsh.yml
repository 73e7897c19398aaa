# Variables for Ansible's `ha_cluster` system role with crmsh: food's clone and the cluster's settings. Use them
# with ha-cluster-common.yml, whose head has the steps. Add your own resources and properties.
ha_cluster_resource_primitives:
  - id: food
    agent: ocf:food:food
    instance_attrs: [{attrs: "{{ food_parameter_attrs }}"}]
    meta_attrs: [{attrs: [{name: priority, value: "1"}]}]
    operations:
      - {action: start, attrs: [{name: interval, value: "0"}, {name: timeout, value: 60s}]}
      - {action: stop, attrs: [{name: interval, value: "0"}, {name: timeout, value: 30s}]}
      - {action: promote, attrs: [{name: interval, value: "0"}, {name: timeout, value: 30s}]}
      - {action: demote, attrs: [{name: interval, value: "0"}, {name: timeout, value: 30s}]}
      - {action: reload-agent, attrs: [{name: interval, value: "0"}, {name: timeout, value: 20s}]}
      - {action: monitor, attrs: [{name: interval, value: 10s}, {name: role, value: Promoted}, {name: timeout, value: 20s}]}
      - {action: monitor, attrs: [{name: interval, value: 11s}, {name: role, value: Unpromoted}, {name: timeout, value: 20s}]}
  - "{{ food_gate }}"
  # Keep your fence devices here, and give each one {name: pcmk_delay_base, value: "n1:1s"}.
ha_cluster_resource_clones:
  - resource_id: food
    id: food-clone
    meta_attrs: [{attrs: [{name: promotable, value: "true"}]}]
ha_cluster_cluster_properties:
  - attrs:
      - {name: stonith-enabled, value: "true"}  # the role turns fencing off if no property is listed
      - {name: transition-delay, value: 30ms}
      - {name: priority-fencing-delay, value: 5s}
