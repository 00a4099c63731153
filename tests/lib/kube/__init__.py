"""Kubernetes nodes in a sandbox, for the Helm and kubeadm suites."""
