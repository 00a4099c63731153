# An example for the three hosts of docs/operate/deploy.md: prometheus --config.file=prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - dipper.rules.yml

scrape_configs:
  # A job for each cluster, with "etcd" in its name: alerts and dashboard tell clusters apart by it.
  - job_name: etcd
    static_configs:
      - targets: [10.0.0.1:2379, 10.0.0.2:2379, 10.0.0.3:2379]
    # Members with TLS (docs/operate/secure.md) need this, and a certificate where they ask clients for one:
    # scheme: https
    # tls_config: {ca_file: ca.crt, cert_file: prometheus.crt, key_file: prometheus.key}
  # The guards of docs/operate/guard.md, with "dipper-guard" in the job's name. A standby is a cluster with its own job.
  # - job_name: dipper-guard
  #   static_configs:
  #     - targets: [10.0.0.1:2382, 10.0.0.2:2382, 10.0.0.3:2382]
