"""Tests the drop-in image under real kubeadm. scripts/kubeadm-test runs it."""
