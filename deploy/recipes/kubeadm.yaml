# kubeadm with food as its external etcd. Replace the version, and the addresses: 192.0.2.1 is the node that reads this
# file, and 192.0.2.100 is the one in kubernetes.pcs.sh. Add what your network plugin needs.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint:
  advertiseAddress: 192.0.2.1
nodeRegistration:
  taints: []  # with two machines, the control plane's nodes run the pods, too
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
controlPlaneEndpoint: 192.0.2.100:6443
etcd:
  external:
    # List only food on the API server's own node. An API server spreads its requests over all endpoints, and sends them
    # to a lost node for 10 s. That is long enough for the controller manager to lose its leadership.
    endpoints:
      - https://127.0.0.1:2379
    caFile: /etc/food/kubernetes/ca.pem
    certFile: /etc/food/kubernetes/cert.pem
    keyFile: /etc/food/kubernetes/key.pem
apiServer:
  extraArgs:
    # How long a pod stays on a node that is considered lost, before it is replaced. The default is 300.
    - {name: default-unreachable-toleration-seconds, value: "30"}
