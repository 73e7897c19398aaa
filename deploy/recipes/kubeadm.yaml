# kubeadm with food as its external etcd. Replace the version, and the addresses: 192.0.2.1 and 192.0.2.2 are the two
# nodes, and 192.0.2.100 is the one in kubernetes.pcs.sh. Add what your network plugin needs.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint:
  advertiseAddress: 192.0.2.1  # the node that reads this file
nodeRegistration:
  taints: []  # with two machines, the control plane's nodes run the pods, too
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
controlPlaneEndpoint: 192.0.2.100:6443
etcd:
  external:
    # List both nodes, so that an API server keeps working when food stops on its own node.
    endpoints:
      - https://192.0.2.1:2379
      - https://192.0.2.2:2379
    caFile: /etc/food/kubernetes/ca.pem
    certFile: /etc/food/kubernetes/client.pem
    keyFile: /etc/food/kubernetes/client.key
apiServer:
  extraArgs:
    # How long a pod stays on a node that is considered lost, before it is replaced. The default is 300.
    - {name: default-unreachable-toleration-seconds, value: "30"}
# A leader exits if it cannot renew its lease in time, and the default of 10 s is shorter than a failover with fencing.
# These timeouts suit food's failover_s=22. For another value, use those that `foodctl doctor --pause` prints.
controllerManager:
  extraArgs:
    - {name: leader-elect-lease-duration, value: 47s}
    - {name: leader-elect-renew-deadline, value: 37s}
    # Keep this equal to the lease duration. With less, a failover could make the surviving node look lost.
    - {name: node-monitor-grace-period, value: 47s}
scheduler:
  extraArgs:
    - {name: leader-elect-lease-duration, value: 47s}
    - {name: leader-elect-renew-deadline, value: 37s}
