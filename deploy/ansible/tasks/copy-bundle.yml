---
- name: Copy the bundle
  ansible.builtin.copy:
    src: "{{ food_bundle }}"
    dest: "{{ food_bundle_copy }}"
    mode: "0600"
