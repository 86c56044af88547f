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
addressType: FAMILY
endpoints:
  - addresses: ["HOST"]
ports:
  - port: 9000
