# Objects for `tests/kubernetes/run decode` with an owner, and a finalizer that keeps them stored after their deletion.
apiVersion: v1
kind: ConfigMap
metadata:
  name: owned
  finalizers: [example.test/keep]
  ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: gone, uid: 6f1d0c52-3a41-4d7e-9b55-0c8a2e7f4d19}]
---
apiVersion: example.test/v1
kind: Widget
metadata:
  name: owned
  finalizers: [example.test/keep]
  ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: gone, uid: 6f1d0c52-3a41-4d7e-9b55-0c8a2e7f4d19}]
