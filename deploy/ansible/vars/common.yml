---
# Constants of both playbooks. ../../handbook/guides/install.md#install-with-ansible lists the variables that you can
# set.
food_bundle_copy: /var/cache/food-bundle.run
food_credentials_on_node: /run/food-credentials
food_timeout: "{{ food_timeout_s | default(300) | int }}"
# sudo's PATH lacks /usr/local/bin on RHEL.
food_environment:
  PATH: /usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# Succeeds if the daemon was started after the installation. Versions cannot show that: two builds may share one.
food_is_current: test /run/food/food/daemon.lock -nt /usr/local/lib/food/food/__init__.py
