---
- name: Require a bundle, and refuse check mode
  ansible.builtin.assert:
    that: [food_bundle is defined, not ansible_check_mode]
    fail_msg: Set food_bundle to the file that deploy/bundle has built. These playbooks do not support --check.
    quiet: true
