# docs/operate/helm.md explains these values. values.schema.json rejects unknown keys and values of the wrong type.
# "Fixed" marks the values that cannot change after the installation.

# Number of members: 1, 3, 5 or 7. Change it with `helm upgrade`, not with `kubectl scale`.
replicaCount: 3

# Refuse an upgrade that would lose the quorum, or change the members' names or peer URLs. When scaling down, remove the
# members before their pods.
upgradeChecks: true

image:
  # The name in the archive that `make dist` builds. Push that image to your registry and name it here.
  repository: localhost/dipper
  # Defaults to the chart's appVersion.
  tag: ""
  # `sha256:...`. Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The chart reads no other global value, so a parent chart must set persistence.storageClass itself.
global:
  # Used if image.repository names no registry, or localhost.
  imageRegistry: ""
  # Used if image.pullSecrets is empty.
  imagePullSecrets: []

auth:
  # Create the user root and enable authentication before the first request is served. Once users exist, only
  # `dipperctl auth enable` and `auth disable` change that.
  enabled: true
  # Secret with root's initial password. If empty, the chart generates a password.
  existingSecret: ""
  existingSecretKey: password

# A port's certificate comes from its existingSecret (tls.crt, tls.key and ca.crt) if set, otherwise from cert-manager if
# enabled. Without either, the chart generates a CA and a certificate.
tls:
  peer:
    # Mutual TLS between members. Fixed.
    enabled: true
    existingSecret: ""
  client:
    # true or false. If unset, a new release gets TLS, and an existing one keeps what it has.
    enabled: null
    existingSecret: ""
    # Require a client certificate signed by ca.crt. Its common name is the user.
    requireCertificate: false
    # Further names for the certificate, such as a load balancer's. Fixed, unless cert-manager issues it.
    extraDnsNames: []
  certManager:
    enabled: false
    # The issuer must fill in ca.crt, as CA and Vault issuers do.
    issuerRef:
      name: ""
      kind: Issuer
      group: cert-manager.io
    duration: 2160h
    # Earlier than the 30 days at which a member starts to warn.
    renewBefore: 1080h

# The shared secret that a member needs to join and to reach its peers. Used only without peer TLS.
join:
  # Secret with at least 16 bytes. If empty, the chart generates one.
  existingSecret: ""
  existingSecretKey: secret

# The archive of all changes, for point-in-time restore. Set either url or existingClaim.
archive:
  # s3://bucket/prefix, gs://bucket/prefix or az://container/prefix.
  url: ""
  # A ReadWriteMany claim that all members mount.
  existingClaim: ""
  # Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID. The chart cannot check them, so put
  # ETCD_* variables into extraEnv.
  existingSecret: ""
  # How far back the archive can restore, in days (30d) or hours. 0s keeps everything.
  retention: 720h
  # age public keys to encrypt the archive to.
  recipients: []
  # If all volumes are empty and the archive holds a cluster, restore it instead of waiting for `dipperctl restore`.
  autoRestore: false

# A CronJob that runs `dipperctl snapshot verify` on the archive, and on a --backup-dir that all pods share. The members
# export its result as metrics. It needs ephemeral storage of 4 times a snapshot's size.
verify:
  enabled: true
  # At least daily, or the alerts report that it has stopped.
  schedule: 17 2 * * *
  # Secret whose key `identity` holds the private keys of encrypted backups. Without it, only their checksums are verified.
  identitySecret: ""
  # Further flags, such as --latest.
  extraArgs: []
  # Defaults to the members' resources.
  resources: {}

# A Deployment of `dipperctl follow`, which fills this release from another cluster and keeps it up to date. It needs
# ephemeral storage for a snapshot of the source. Set one of endpoints, archiveUrl and archiveClaim.
standby:
  enabled: false
  # The client URLs of the source.
  endpoints: []
  # The source's archive, in a bucket or on a claim.
  archiveUrl: ""
  archiveClaim: ""
  # Secret whose keys become environment variables: ETCDCTL_USER and ETCDCTL_PASSWORD for the source, or those of its bucket.
  existingSecret: ""
  # Secret with the source's ca.crt.
  tlsSecret: ""
  # Present tls.crt and tls.key of that Secret to the source.
  clientCertificate: false
  # Secret whose key `identity` holds the private keys of an encrypted archive.
  identitySecret: ""
  # Further flags, such as --prefix=/registry/.
  extraArgs: []
  # Defaults to the members' resources.
  resources: {}

# All fixed, because Kubernetes does not allow a StatefulSet's claims to change.
persistence:
  # 3 times the default quota of 2 GiB, and room for the files that a repair sets aside.
  size: 16Gi
  # Empty selects the default StorageClass.
  storageClass: ""
  annotations: {}

# A member sizes its caches from the memory limit. There is no CPU limit, because throttling delays heartbeats.
# A limit below the request is refused, so lower both.
resources:
  requests:
    cpu: 250m
    memory: 1Gi
  limits:
    memory: 2Gi

# How strictly the scheduler spreads the members evenly: DoNotSchedule or ScheduleAnyway.
spread:
  nodes: DoNotSchedule
  # DoNotSchedule needs the label topology.kubernetes.io/zone on the nodes.
  zones: ScheduleAnyway
# Further constraints. One with the topologyKey of nodes or zones replaces that above. labelSelector defaults to the members.
topologySpreadConstraints: []

# Label each member with the topology.kubernetes.io/zone of its node. Needs Kubernetes 1.35, which copies that label to pods.
zoneFromNode: false

# Allows 1 eviction at a time. With zones, it allows all evictions that leave a quorum, so that a whole zone can be emptied.
podDisruptionBudget:
  enabled: true

# Only members may reach the peer port. The lists hold NetworkPolicy peers, and an empty list admits no one.
networkPolicy:
  enabled: true
  # Sources that may reach the client port. Default: pods in the release's namespace.
  clients:
    - podSelector: {}
  # Sources that may reach the metrics port. Default: all pods.
  metrics:
    - namespaceSelector: {}

service:
  # NodePort needs an ipBlock in networkPolicy.clients. LoadBalancer needs that, or loadBalancerSourceRanges.
  type: ClusterIP
  port: 2379
  # 0 lets Kubernetes choose.
  nodePort: 0
  # CIDRs that the load balancer and the network policy admit. The policy admits them also from inside Kubernetes.
  loadBalancerSourceRanges: []
  # Local keeps the client's address, and is the default if the network policy admits source ranges. With Cluster, the
  # policy sees a node's address.
  externalTrafficPolicy: ""
  annotations: {}

serviceAccount:
  # Set to false to use an existing account.
  create: true
  # Defaults to the name of the StatefulSet.
  name: ""
  # For a cloud identity that may write the archive.
  annotations: {}

# These need the Prometheus Operator.
monitoring:
  # A standby also gets a PodMonitor for `dipperctl follow`.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # The alerts cover every cluster that a Prometheus scrapes, so enable them in one release only.
  prometheusRule:
    enabled: false
    labels: {}

# Fixed.
clusterDomain: cluster.local
# Use "[::]" if the pods have only IPv6 addresses.
listenAddress: 0.0.0.0

# Further flags of dipper, such as --quota-backend-bytes=8589934592.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# At least --drain-delay (10 s, unless extraArgs sets it) plus 5 s.
terminationGracePeriodSeconds: 30

# Both fixed, because they name the volumes. nameOverride replaces "dipper" in the names and in app.kubernetes.io/name.
nameOverride: ""
fullnameOverride: ""
# Labels for the pods and all objects except the claims. A change restarts the pods.
commonLabels: {}
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
