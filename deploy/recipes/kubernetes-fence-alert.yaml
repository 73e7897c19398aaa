# The permissions of kubernetes-fence-alert.sh: it taints nodes, and reads when their kubelets last reached the API.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pacemaker-fence-alert}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, patch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pacemaker-fence-alert}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pacemaker-fence-alert}
subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: User, name: pacemaker-fence-alert}
