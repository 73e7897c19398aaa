---
# Give each application of food_users its user and its credentials, and enable authentication. Runs on one node.
- name: Read the users, and whether authentication is enabled
  ansible.builtin.shell: foodctl --id food --output json user list && foodctl --id food --output json auth status
  register: food_access
  changed_when: false

- name: Create a private directory for each application on the control machine
  delegate_to: localhost
  become: false
  ansible.builtin.file:
    path: "{{ food_credentials }}/{{ item }}"
    state: directory
    mode: "0700"
  loop: "{{ food_users | list }}"

# An interrupted run leaves the credentials on the node, and the next one finds them there.
# The shell module, because the command module would expand variables inside quotes.
- name: Add the users that do not exist, or whose credentials the control machine lacks  # noqa: command-instead-of-shell
  vars:
    existing: "{{ (food_access.stdout_lines[0] | from_json).users | map(attribute='user') | list }}"
  when: item.key not in existing or (food_credentials ~ '/' ~ item.key ~ '/key.pem') is not file
  ansible.builtin.shell: >-
    foodctl --id food --timeout {{ food_timeout }} user add {{ item.key | quote }} {{ item.value }}
    --credentials {{ (food_credentials_on_node ~ '/' ~ item.key) | quote }}
  loop: "{{ food_users | dict2items }}"
  register: food_added
  changed_when: true

- name: Enable authentication
  when: not (food_access.stdout_lines[1] | from_json).enabled
  ansible.builtin.command: foodctl --id food --timeout {{ food_timeout }} auth enable
  changed_when: true

- name: Fetch the new credentials
  vars:
    added: "{{ food_added.results | select('changed') | map(attribute='item.key') | list }}"
  ansible.builtin.fetch:
    src: "{{ food_credentials_on_node }}/{{ item | join('/') }}"
    dest: "{{ food_credentials }}/{{ item | join('/') }}"
    flat: true
  loop: "{{ added | product(['ca.pem', 'cert.pem', 'key.pem']) | list }}"
  no_log: true  # with -vvv, Ansible would print the keys

- name: Keep each key private, also in a copy
  delegate_to: localhost
  become: false
  ansible.builtin.file:
    path: "{{ food_credentials }}/{{ item }}/key.pem"
    mode: "0600"
  loop: "{{ food_added.results | select('changed') | map(attribute='item.key') | list }}"

- name: Delete the node's copy of the credentials
  ansible.builtin.file:
    path: "{{ food_credentials_on_node }}"
    state: absent
