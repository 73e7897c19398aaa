---
- name: Install the bundle
  ansible.builtin.command:
    argv: "{{ ['sh', food_bundle_copy] + (['--python', food_python] if food_python is defined else []) }}"
  register: food_installation
  changed_when: food_installation.stdout_lines[-1:] == ['changed=true']

# Not a handler: the messages must appear before a later task can fail.
- name: Show the installer's messages
  when: food_installation is changed  # noqa: no-handler
  ansible.builtin.debug:
    var: food_installation.stdout_lines
