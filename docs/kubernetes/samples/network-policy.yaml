# Lets the StoreCluster `store` work in a namespace that denies all traffic by default.
# Adapt the store's name and the lines marked "Yours". The chart's value networkPolicy.enabled does
# the same for the operator's namespace.
#
# The rules that lead to the members select them by labels of the Service store-client, and name
# each member's port. Otherwise EKS would not open that Service's address.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: store-members
spec:
  podSelector:
    matchLabels: {ballast.dev/cluster: store, app.kubernetes.io/component: store}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {ballast.dev/cluster: store, app.kubernetes.io/component: store}
    # Every port of the Service store-client leads to 2379. Your own Service may target `client`.
    - ports: [{port: 2379}, {port: client}]
      from:
        - podSelector:
            matchLabels: {ballast.dev/cluster: store, app.kubernetes.io/component: backup}
        - podSelector:
            matchLabels: {app: tenant-apiserver} # Yours: the clients.
    - ports: [{port: 2379}, {port: 2381}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: ballast-system} # Yours: the operator's.
          podSelector:
            matchLabels: {app.kubernetes.io/name: ballast-operator}
    - ports: [{port: 2381}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring} # Yours: Prometheus's.
  egress:
    - ports: [{port: 2380}]
      to:
        - podSelector:
            matchLabels: {ballast.dev/cluster: store, app.kubernetes.io/component: store}
    # DNS. There is no `to`, because no selector matches a cache on the node.
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}] # OpenShift's DNS.
---
# The archiver, and the pods that write, restore and remove backups, and test the bucket.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: store-helpers
spec:
  podSelector:
    matchLabels: {ballast.dev/cluster: store}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: NotIn, values: [store, check]}
  policyTypes: [Egress]
  egress:
    # Yours: one port for each member, and at least these three.
    - ports: [{port: 2379}, {port: client}, {port: member-0}, {port: member-1}, {port: member-2}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/instance: store, app.kubernetes.io/component: store}
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}] # OpenShift's DNS.
    # Yours: the bucket or its proxy, and the service that gives the pod its credentials.
    - ports: [{port: 443}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: store-archiver
spec:
  podSelector:
    matchLabels: {ballast.dev/cluster: store, ballast.dev/archiver: "true"}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2381}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: ballast-system} # Yours: the operator's.
          podSelector:
            matchLabels: {app.kubernetes.io/name: ballast-operator}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring} # Yours: Prometheus's.
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: store-clients
spec:
  podSelector:
    matchLabels: {app: tenant-apiserver} # Yours: the clients.
  policyTypes: [Egress]
  egress:
    # Yours: one port for each member, and at least these three.
    - ports: [{port: 2379}, {port: client}, {port: member-0}, {port: member-1}, {port: member-2}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/instance: store, app.kubernetes.io/component: store}
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}] # OpenShift's DNS.
