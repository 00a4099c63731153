"""The test of the Helm chart and the Compose file. tests/helm/run runs it."""
