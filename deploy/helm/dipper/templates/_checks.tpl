{{/* Refuses values that the schema cannot judge, or for which its message would not say what to do. */}}
{{- define "dipper.checkValues" -}}
{{- if not (has (int .Values.replicaCount) (list 1 3 5 7)) -}}
{{- fail (printf "replicaCount is %d, but must be 1, 3, 5 or 7. An even number tolerates no more failures than the odd number below it, and more than 7 members only slow writes down" (int .Values.replicaCount)) -}}
{{- end -}}
{{- $name := include "dipper.fullname" . -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" $name) -}}
{{- fail (printf "%q cannot be the name of a Service: it must start with a letter and contain no dot. Set fullnameOverride" $name) -}}
{{- end -}}
{{- with .Values.tls -}}
{{- if and (not (include "dipper.hasTls" (list $ "client"))) (or .client.existingSecret .client.requireCertificate) -}}
{{- fail "tls.client.existingSecret and tls.client.requireCertificate need tls.client.enabled=true" -}}
{{- end -}}
{{- if and .peer.existingSecret (not .peer.enabled) -}}
{{- fail "tls.peer.existingSecret needs tls.peer.enabled=true" -}}
{{- end -}}
{{- if and .client.requireCertificate (not .client.existingSecret) (not .certManager.enabled) -}}
{{- fail "tls.client.requireCertificate needs a CA that can sign your clients' certificates. Set tls.client.existingSecret or tls.certManager.enabled" -}}
{{- end -}}
{{- if and .certManager.enabled (not .certManager.issuerRef.name) -}}
{{- fail "tls.certManager.enabled needs tls.certManager.issuerRef.name" -}}
{{- end -}}
{{- end -}}
{{- if and .Values.auth.existingSecret (not .Values.auth.enabled) -}}
{{- fail "auth.existingSecret needs auth.enabled=true" -}}
{{- end -}}
{{- with .Values.archive -}}
{{- if and .url .existingClaim -}}
{{- fail "set only one of archive.url and archive.existingClaim" -}}
{{- end -}}
{{- if and (not .url) (not .existingClaim) (or .autoRestore .recipients .existingSecret (ne .retention "720h")) -}}
{{- fail "archive.autoRestore, archive.recipients, archive.retention and archive.existingSecret need archive.url or archive.existingClaim" -}}
{{- end -}}
{{- if and .autoRestore .recipients -}}
{{- fail "archive.autoRestore cannot read an archive that is encrypted to archive.recipients, because members have no private key" -}}
{{- end -}}
{{- end -}}
{{- /* `--reuse-values` brings these from an earlier chart, where they are empty by default. */ -}}
{{- if .Values.restore | default dict | values | compact -}}
{{- fail "the chart no longer has restore values. Remove them, or with --reuse-values add `--set restore.existingClaim=,restore.path=,restore.bumpAbove=0`. To restore a backup, run `dipperctl restore` (docs/operate/helm.md#restore-a-backup)" -}}
{{- end -}}
{{- include "dipper.checkUnused" . -}}
{{- include "dipper.checkStandby" . -}}
{{- include "dipper.checkLabels" . -}}
{{- include "dipper.checkService" . -}}
{{- include "dipper.checkFlags" . -}}
{{- include "dipper.checkVolumes" . -}}
{{- include "dipper.checkLimits" . -}}
{{- end -}}

{{/* Refuses values that would have no effect. */}}
{{- define "dipper.checkUnused" -}}
{{- with .Values -}}
{{- if and .join.existingSecret .tls.peer.enabled -}}
{{- fail "join.existingSecret is used only with tls.peer.enabled=false. Remove it: members join with their peer certificates" -}}
{{- end -}}
{{- range $section, $default := dict "auth" "password" "join" "secret" -}}
{{- $values := get $.Values $section -}}
{{- if and (ne $values.existingSecretKey $default) (not $values.existingSecret) -}}
{{- fail (printf "%s.existingSecretKey needs %s.existingSecret" $section $section) -}}
{{- end -}}
{{- end -}}
{{- if and .tls.certManager.issuerRef.name (not .tls.certManager.enabled) -}}
{{- fail "tls.certManager.issuerRef needs tls.certManager.enabled=true" -}}
{{- end -}}
{{- $issuesClient := and (include "dipper.hasTls" (list $ "client")) (not .tls.client.existingSecret) -}}
{{- if and .tls.certManager.enabled (not $issuesClient) (or .tls.peer.existingSecret (not .tls.peer.enabled)) -}}
{{- fail "tls.certManager.enabled needs a port that has TLS and no existingSecret" -}}
{{- end -}}
{{- if and .tls.client.extraDnsNames (not $issuesClient) -}}
{{- fail "tls.client.extraDnsNames needs tls.client.enabled=true, and cannot add names to tls.client.existingSecret" -}}
{{- end -}}
{{- if and (not (dig "create" true .serviceAccount)) (or .serviceAccount.annotations (not .serviceAccount.name)) -}}
{{- fail "serviceAccount.create=false needs serviceAccount.name, and cannot apply serviceAccount.annotations" -}}
{{- end -}}
{{- if not (dig "enabled" true .AsMap) -}}
{{- fail "enabled=false works only as the `condition` of a dependency in a parent's Chart.yaml" -}}
{{- end -}}
{{- /* A parent's globals may be meant for its other charts. Applying these would change the claims of existing releases. */ -}}
{{- range $key := list "storageClass" "defaultStorageClass" -}}
{{- if and (dig "global" $key "" $.Values.AsMap) (not $.Values.persistence.storageClass) (not (contains "/charts/" $.Template.BasePath)) -}}
{{- fail (printf "global.%s has no effect. Remove it, and set persistence.storageClass if this is a new release" $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The other values may stay when standby.enabled is turned off, as it is in a failover. */}}
{{- define "dipper.checkStandby" -}}
{{- with .Values.standby -}}
{{- if .enabled -}}
{{- if ne (list .endpoints .archiveUrl .archiveClaim | compact | len) 1 -}}
{{- fail "standby.enabled needs exactly one of standby.endpoints, standby.archiveUrl and standby.archiveClaim" -}}
{{- else if and .clientCertificate (not .tlsSecret) -}}
{{- fail "standby.clientCertificate needs standby.tlsSecret" -}}
{{- else if and .tlsSecret (not .endpoints) -}}
{{- fail "standby.tlsSecret needs standby.endpoints" -}}
{{- else if and .identitySecret .endpoints -}}
{{- fail "standby.identitySecret needs standby.archiveUrl or standby.archiveClaim" -}}
{{- else if and $.Values.auth.enabled (not $.Values.auth.existingSecret) -}}
{{- fail "a standby takes the source's users, so a generated password would stop working. Set auth.existingSecret to a Secret with the password of the source's root, or auth.enabled=false if the source has no authentication" -}}
{{- else if $.Values.archive.autoRestore -}}
{{- fail "archive.autoRestore would fill the members that standby.enabled needs empty. Set it once the standby is open" -}}
{{- end -}}
{{- range .extraArgs -}}
{{- if eq (splitList "=" . | first) "--end" -}}
{{- fail "standby.extraArgs must not contain --end, which every restart of the pod would repeat (docs/operate/helm.md#run-a-standby)" -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "dipper.checkLabels" -}}
{{- $selector := include "dipper.selectorLabels" . | fromYaml | keys -}}
{{- $all := append (include "dipper.labels" . | fromYaml | keys) "app.kubernetes.io/component" -}}
{{- range $value, $reserved := dict "podLabels" $selector "commonLabels" $all -}}
{{- range $label, $_ := get $.Values $value | default dict -}}
{{- if has $label $reserved -}}
{{- fail (printf "%s must not set %s, which the chart sets" $value $label) -}}
{{- else if and $.Values.zoneFromNode (eq $label "topology.kubernetes.io/zone") -}}
{{- fail (printf "%s must not set %s: with zoneFromNode, this label must come from the node" $value $label) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Refuses a Service that no client outside Kubernetes could reach, or that would open the store to every address. */}}
{{- define "dipper.checkService" -}}
{{- $service := .Values.service -}}
{{- $ranges := $service.loadBalancerSourceRanges | default list -}}
{{- if and $ranges (ne $service.type "LoadBalancer") -}}
{{- fail "service.loadBalancerSourceRanges needs service.type=LoadBalancer" -}}
{{- end -}}
{{- if eq $service.type "ClusterIP" -}}
{{- if or $service.nodePort $service.externalTrafficPolicy -}}
{{- fail "service.nodePort and service.externalTrafficPolicy need service.type=NodePort or LoadBalancer" -}}
{{- end -}}
{{- else if .Values.networkPolicy.enabled -}}
{{- $hasBlock := false -}}
{{- range .Values.networkPolicy.clients -}}
{{- $hasBlock = or $hasBlock .ipBlock -}}
{{- end -}}
{{- if not (or $hasBlock (and $ranges (ne ($service.externalTrafficPolicy | default "Local") "Cluster"))) -}}
{{- $advice := "Add an ipBlock to networkPolicy.clients: with the clients' addresses if service.externalTrafficPolicy is Local, otherwise with the nodes'" -}}
{{- if and (eq $service.type "LoadBalancer") (not $ranges) -}}
{{- $advice = "List the clients' addresses in service.loadBalancerSourceRanges" -}}
{{- end -}}
{{- fail (printf "the network policy would block all clients of this %s Service from outside Kubernetes. %s" $service.type $advice) -}}
{{- end -}}
{{- end -}}
{{- range $ranges -}}
{{- if and (hasSuffix "/0" .) (not $.Values.auth.enabled) (not $.Values.tls.client.requireCertificate) -}}
{{- fail (printf "service.loadBalancerSourceRanges has %s, which gives every address full access. Narrow it, or set auth.enabled or tls.client.requireCertificate" .) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Refuses extraArgs and extraEnv that contradict the chart or would have no effect. */}}
{{- define "dipper.checkFlags" -}}
{{- $tls := .Values.tls -}}
{{- $own := list "--initial-cluster" "--config-file" "--discovery-srv" "--discovery-srv-name" -}}
{{- if .Values.zoneFromNode -}}
{{- $own = append $own "--zone" -}}
{{- end -}}
{{- range include "dipper.args" . | fromYamlArray -}}
{{- $own = append $own (splitList "=" . | first) -}}
{{- end -}}
{{- /* Pairs of a pattern of flags and the reason to refuse them. The first match counts. */ -}}
{{- $rules := list
  (list "--force-new-cluster" "every pod would become a cluster of its own. To recover from a lost quorum, run `dipperctl recover` in a pod that has its data")
  (list (join "|" $own) "the chart sets this flag, or it would break automatic membership")
  (list "--(check|version|help)" "the member would exit instead of starting")
  (list "--initial-root-password-file" "set auth.enabled and auth.existingSecret instead")
  (list "--(peer-)?auto-tls" "the chart generates certificates if tls.client.enabled or tls.peer.enabled is set")
-}}
{{- if not (include "dipper.hasTls" (list $ "client")) -}}
{{- $rules = append $rules (list "--(cert-file|key-file|trusted-ca-file|client-crl-file|client-cert-(auth|allowed-.*))" "it needs tls.client.enabled=true") -}}
{{- end -}}
{{- if not $tls.peer.enabled -}}
{{- $rules = append $rules (list "--peer-.*" "it needs tls.peer.enabled=true") -}}
{{- end -}}
{{- if .Values.archive.autoRestore -}}
{{- $rules = append $rules (list "--backup-recipients(-file)?" "archive.autoRestore cannot read an encrypted archive, because members have no private key") -}}
{{- end -}}

{{- $arguments := list -}}
{{- range .Values.extraArgs -}}
{{- $flag := splitList "=" . | first -}}
{{- include "dipper.checkFlag" (list "extraArgs" $flag $flag $rules) -}}
{{- $arguments = append $arguments $flag -}}
{{- end -}}
{{- range .Values.extraEnv -}}
{{- $flag := regexReplaceAll "^(etcd|dipper)-" (lower .name | replace "_" "-") "--" -}}
{{- include "dipper.checkFlag" (list "extraEnv" .name $flag $rules) -}}
{{- $isReferenced := list $.Values.extraArgs $.Values.extraEnv | toJson | contains (printf "$(%s)" .name) -}}
{{- if eq .name "POD_NAME" -}}
{{- fail "extraEnv must not contain POD_NAME: the chart sets it to the member's name" -}}
{{- else if and (hasPrefix "ETCD_" .name) (has $flag $arguments) -}}
{{- fail (printf "set only one of %s in extraArgs and %s in extraEnv" $flag .name) -}}
{{- else if and (hasPrefix "--" $flag) (not (regexMatch "^ETCD_[A-Z0-9_]+$" .name)) (not $isReferenced) -}}
{{- fail (printf "%s in extraEnv has no effect. Rename it to ETCD_%s" .name (trimPrefix "--" $flag | upper | replace "-" "_")) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Takes (list VALUE-NAME ITEM FLAG RULES). Some flags also have an older name with `experimental-`. */}}
{{- define "dipper.checkFlag" -}}
{{- $flag := index . 2 | replace "--experimental-" "--" -}}
{{- range last . -}}
{{- if regexMatch (printf "^(%s)$" (first .)) $flag -}}
{{- fail (printf "%s must not contain %s: %s" (first $) (index $ 1) (last .)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Refuses mounts that hide the data or the member list, and flags that put the log or backups where a new pod lacks them. */}}
{{- define "dipper.checkVolumes" -}}
{{- $isDurable := dict "data" true "archive" true -}}
{{- range .Values.extraVolumes -}}
{{- if eq .name "data" -}}
{{- fail "extraVolumes must not contain the name data, which is the member's claim. Use the persistence values" -}}
{{- end -}}
{{- $_ := set $isDurable .name (omit . "name" "emptyDir" "ephemeral" "configMap" "secret" "projected" "downwardAPI" | empty | not) -}}
{{- end -}}
{{- $mounts := dict "/var/lib/dipper" "data" "/mnt/archive" (and .Values.archive.existingClaim "archive") -}}
{{- range .Values.extraVolumeMounts -}}
{{- if regexMatch "^/var/lib/dipper$|^/(var/lib/dipper/data|etc/dipper/cluster)(/|$)" (clean .mountPath) -}}
{{- fail (printf "extraVolumeMounts must not contain %s, which would hide the member's data or the list of members. Choose another mountPath" .mountPath) -}}
{{- end -}}
{{- $_ := set $mounts (clean .mountPath) .name -}}
{{- end -}}

{{- $advice := dict
  "--wal-dir" "Remove it to keep the log on the member's volume (docs/operate/helm.md#further-flags)"
  "--backup-dir" "Mount a claim there with extraVolumes and extraVolumeMounts"
  "--backup-to" "Set archive.url or archive.existingClaim instead"
-}}
{{- range $flag, $path := pick (include "dipper.extraFlags" . | fromJson) "--wal-dir" "--backup-dir" "--backup-to" -}}
{{- /* The keys are sorted, so the innermost mount comes last. */ -}}
{{- $volume := "" -}}
{{- range $mountPath, $name := $mounts -}}
{{- if hasPrefix (print $mountPath "/") (print (clean $path) "/") -}}
{{- $volume = $name -}}
{{- end -}}
{{- end -}}
{{- $isArchive := eq $flag "--backup-to" -}}
{{- $mayBeBucket := and $isArchive (regexMatch "^((s3|gs|az)://|[$][(])" $path) -}}
{{- if and $isArchive (eq $volume "data") -}}
{{- fail (printf "%s=%s is on the member's own volume, but all members must share the archive. %s" $flag $path (get $advice $flag)) -}}
{{- else if and (eq $flag "--wal-dir") (hasPrefix "/var/lib/dipper/data/" (print (clean $path) "/")) -}}
{{- fail (printf "%s=%s is inside the data directory. %s" $flag $path (get $advice $flag)) -}}
{{- else if and $path (not $mayBeBucket) (not (get $isDurable $volume)) -}}
{{- fail (printf "%s=%s is not a path on a volume that outlives the pod. %s" $flag $path (get $advice $flag)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Refuses requests and a memory budget above the limits, and a grace period that ends before the member has stopped. */}}
{{- define "dipper.checkLimits" -}}
{{- $flags := include "dipper.extraFlags" . | fromJson -}}
{{- range $resource, $limit := dig "resources" "limits" dict .Values.AsMap -}}
{{- $needs := dict (print "resources.requests." $resource) (dig "resources" "requests" $resource 0 $.Values.AsMap) -}}
{{- if eq $resource "memory" -}}
{{- $_ := set $needs "--memory-budget" (get $flags "--memory-budget") -}}
{{- end -}}
{{- range $name, $need := $needs -}}
{{- if and $limit (gt (include "dipper.quantity" $need | float64) (include "dipper.quantity" $limit | float64)) -}}
{{- fail (printf "%s (%v) exceeds resources.limits.%s (%v). Lower it, or raise the limit" $name $need $resource $limit) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* `dateModify` is the only function that parses a duration. The 999 ms round it up. A stop then takes up to 5 s. */ -}}
{{- $delay := dig "--drain-delay" "10s" $flags -}}
{{- $needed := toDate "2006-01-02Z07:00" "1970-01-01Z" | dateModify $delay | dateModify "999ms" | unixEpoch | add 5 -}}
{{- $grace := dig "terminationGracePeriodSeconds" 30 .Values.AsMap | int -}}
{{- if lt $grace $needed -}}
{{- fail (printf "terminationGracePeriodSeconds is %d, but a member needs %d s to stop: --drain-delay=%s and 5 s more. Raise it, or shorten the delay in extraArgs" $grace $needed $delay) -}}
{{- end -}}
{{- end -}}

{{/* A quantity such as 500m, 1.5Gi, 2e9 or 512MiB as a plain number, or 0 if it is none. */}}
{{- define "dipper.quantity" -}}
{{- $text := toString . | trimSuffix "B" -}}
{{- $unit := regexFind "[a-zA-Z]*$" $text -}}
{{- $number := trimSuffix $unit $text | float64 | mulf (ternary 0.001 1.0 (eq $unit "m")) -}}
{{- range until (get (dict "k" 1 "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 "E" 6) (trimSuffix "i" $unit) | default 0) -}}
{{- $number = mulf $number (ternary 1024 1000 (hasSuffix "i" $unit)) -}}
{{- end -}}
{{- $number -}}
{{- end -}}
