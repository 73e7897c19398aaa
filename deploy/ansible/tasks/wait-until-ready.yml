---
# The check exits with 0 only if a read succeeds, every member is in sync and the status says "Failover: ready".
- name: Wait until a failover would work
  ansible.builtin.command: foodctl --id food check
  register: food_check
  until: food_check.rc == 0
  retries: "{{ [food_timeout | int // 2, 1] | max }}"
  delay: 2
  changed_when: false
