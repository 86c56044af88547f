apiVersion: v1
kind: Service
metadata:
  name: s3
  namespace: kube-system
spec:
  ports:
    - port: 9000
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: s3
  namespace: kube-system
  labels:
    kubernetes.io/service-name: s3
addressType: IPv4
endpoints:
  - addresses: [10.250.0.1]
ports:
  - port: 9000
