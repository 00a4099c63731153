"""Tests the drop-in image under real kubeadm. tests/kubeadm/run runs it."""
