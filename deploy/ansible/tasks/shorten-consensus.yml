---
- name: Find out whether the recipe's settings are in effect
  ansible.builtin.script:
    cmd: ../recipes/two-nodes-consensus.sh verify
    executable: /bin/sh
  register: food_consensus_before
  changed_when: false
  failed_when: false

# Different values would shift the fence race. So both files change before the one reload, and both nodes verify it.
- name: Change the consensus timeout
  when: >-
    ansible_play_hosts_all | map('extract', hostvars, ['food_consensus_before', 'rc'])
    | reject('equalto', 0) | list | length > 0
  block:
    # An older daemon, of any clone, could miss a pause that now gets its node fenced.
    - name: Require the installed version and a safe configuration on both nodes
      ansible.builtin.shell: |
        version=$(food --version) || exit 1
        if [ "${version#food 0.[0-3].}" != "$version" ] || [ "${version%+*}" = "food 0.4.0" ]; then
          echo "food_short_consensus needs food 0.5.0 or newer: upgrade first, or remove the variable" >&2
          exit 1
        fi
        for lock in /run/food/*/daemon.lock; do
          flock --nonblock --shared "$lock" true || [ "$lock" -nt /usr/local/lib/food/food/__init__.py ] && continue
          echo "another version of food holds $lock: upgrade and restart it first" >&2
          exit 1
        done
        foodctl --id food doctor
      changed_when: false

    - name: Edit corosync.conf on both nodes
      ansible.builtin.script:
        cmd: ../recipes/two-nodes-consensus.sh set
        executable: /bin/sh
      changed_when: true

    # One reload reaches both nodes. run_once is safe, because install.yml sets the linear strategy.
    - name: Reload Corosync's configuration
      run_once: true  # noqa: run-once[task]
      ansible.builtin.command: corosync-cfgtool -R
      changed_when: true

- name: Verify the consensus timeout on both nodes
  ansible.builtin.script:
    cmd: ../recipes/two-nodes-consensus.sh verify
    executable: /bin/sh
  register: food_consensus
  until: food_consensus.rc == 0
  retries: 5
  delay: 1
  changed_when: false
