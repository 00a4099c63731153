# A member of a cluster of three: dipper --config-file=dipper.yaml
#
# Each key is a flag without its dashes; docs/reference/configuration.md has all of them with their defaults. No other flag and no
# ETCD_* variable counts beside this file. The other two members differ in name, data-dir and addresses.

name: star-1
data-dir: /var/lib/dipper

# Where the member listens, and where the others and the clients reach it.
listen-peer-urls: http://10.0.0.1:2380
listen-client-urls:
  - http://127.0.0.1:2379
  - http://10.0.0.1:2379
initial-advertise-peer-urls: http://10.0.0.1:2380
advertise-client-urls: http://10.0.0.1:2379
listen-metrics-urls: http://127.0.0.1:2381

# Only the first start reads these.
initial-cluster: star-1=http://10.0.0.1:2380,star-2=http://10.0.0.2:2380,star-3=http://10.0.0.3:2380
initial-cluster-token: big-dipper
initial-cluster-state: new

# A time has a unit. Without one it counts nanoseconds, as in etcd's files.
watch-progress-notify-interval: 5s

# Without a retention, history older than 1 hour is compacted only when the quota or a disk runs short.
#auto-compaction-retention: 1h

# With certificates, http:// above becomes https://.
client-transport-security:
  cert-file:
  key-file:
  trusted-ca-file:
  client-cert-auth: false
peer-transport-security:
  cert-file:
  key-file:
  trusted-ca-file:
  client-cert-auth: false

log-level: info
