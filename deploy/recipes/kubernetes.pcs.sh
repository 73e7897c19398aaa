# Use food as Kubernetes' etcd, with pcs. Replace 192.0.2.100 with a free address of the nodes' network. Paste the lines
# on one node after `foodctl setup`; `sh FILE` does the same. Both nodes need the files that
# kubernetes-certificates.sh has made.
#
# etcd_local=certificate keeps local users, and pods in the host's network, away from the Secrets. The quota leaves the
# rest of the memory to the pods. The address is that of the API servers, for kubelets and kubectl.
# If `crm_resource --wait` hangs, wait until `crm_mon -A1` shows both nodes in sync, then run `pcs resource cleanup food`
# in another shell. A cleanup while food restarts can get a node fenced. The wait also ends after a failed start, so check
# afterwards that `crm_mon -r1` shows food promoted and the address started.

pcs resource update food etcd_port=2379 etcd_local=certificate etcd_cert=/etc/food/tls/node.pem etcd_key=/etc/food/tls/node.key etcd_ca=/etc/food/tls/ca.pem etcd_progress_s=5 quota_mib=2048 && crm_resource --wait
pcs resource create kubernetes-ip ocf:heartbeat:IPaddr2 ip=192.0.2.100 meta resource-stickiness=100 && crm_resource --wait
