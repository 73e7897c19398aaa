# Use food as Kubernetes' etcd, with pcs. Replace 192.0.2.100 with a free address of the nodes' network. Paste the lines
# on one node after `foodctl setup`; `sh FILE` does the same.
#
# etcd_local=certificate keeps local users, and pods in the host's network, away from the Secrets. The quota leaves the
# rest of the memory to the pods.
# If `crm_resource --wait` hangs, wait until `crm_mon -A1` shows both nodes in sync, then run
# `crm_resource --cleanup --resource food` in another shell. A cleanup while food restarts can get a node fenced.
# The wait also ends after a failed start, so check that `crm_mon -r1` then shows food promoted and the address started.

pcs resource update food etcd_port=2379 etcd_local=certificate etcd_cert=auto etcd_progress_s=5 quota_mib=2048 && crm_resource --wait

# The API servers' address. Omit the rest of this file if you have a load balancer for them.
# kubernetes-probe stores the HTTP status of each node's API server in the node attribute kubernetes-api. The address
# prefers a node with status 200. The delay keeps it from moving when both API servers briefly wait for food.
pcs resource create kubernetes-probe ocf:heartbeat:anything binfile=/bin/sleep cmdline_options=infinity monitor_hook='attrd_updater --name kubernetes-api --delay 10 --update-both $(curl -sk --noproxy localhost -m 3 -o /dev/null -w %{http_code} https://localhost:6443/readyz)' op monitor interval=5s clone &&
pcs resource create kubernetes-ip ocf:heartbeat:IPaddr2 ip=192.0.2.100 meta resource-stickiness=100 &&
cibadmin --create --scope constraints --xml-text '<rsc_location id="kubernetes-ip-ready" rsc="kubernetes-ip"><rule id="kubernetes-ip-ready-rule" score="1000"><expression id="kubernetes-api-ready" attribute="kubernetes-api" operation="eq" value="200"/></rule></rsc_location>' && crm_resource --wait
