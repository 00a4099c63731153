# Objects for `tests/kubernetes/run decode` that are applied after objects.yaml. kubectl copies them to an annotation.
{apiVersion: example.test/v1, kind: Widget, metadata: {name: small}, colors: [red]}
---
{apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {password: example-password}}
