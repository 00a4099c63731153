# The API server's --storage-compression-config in `tests/kubernetes/run decode`. No wildcard selects Secrets.
apiVersion: apiserver.config.k8s.io/v1alpha1
kind: StorageCompressionConfiguration
compressionResources:
  - {resources: [secrets, "*.*"], algorithm: Deflate, minSize: "64"}
