---
# This is appended to the recipe's kubeadm.yaml.
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: nftables
oomScoreAdj: 0
conntrack: {maxPerCore: 0}  # the size of that table is a setting of the machine
