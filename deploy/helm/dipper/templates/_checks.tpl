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
{{- if and (not .client.enabled) (or .client.existingSecret .client.requireCertificate) -}}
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
{{- if and (not .url) (not .existingClaim) (or .autoRestore .recipients .existingSecret) -}}
{{- fail "archive.autoRestore, archive.recipients and archive.existingSecret need archive.url or archive.existingClaim" -}}
{{- end -}}
{{- if and .autoRestore .recipients -}}
{{- fail "archive.autoRestore cannot read an archive that is encrypted to archive.recipients, because members have no private key" -}}
{{- end -}}
{{- end -}}
{{- range $label, $_ := include "dipper.selectorLabels" . | fromYaml -}}
{{- if hasKey $.Values.podLabels $label -}}
{{- fail (printf "podLabels must not set %s, which selects the members" $label) -}}
{{- end -}}
{{- end -}}
{{- $reserved := list "--initial-cluster" "--config-file" "--discovery-srv" -}}
{{- if .Values.zoneFromNode -}}
{{- if hasKey .Values.podLabels "topology.kubernetes.io/zone" -}}
{{- fail "podLabels must not set topology.kubernetes.io/zone: with zoneFromNode, this label must come from the node" -}}
{{- end -}}
{{- $reserved = append $reserved "--zone" -}}
{{- end -}}
{{- range include "dipper.args" . | fromYamlArray -}}
{{- $reserved = append $reserved (splitList "=" . | first) -}}
{{- end -}}
{{- range .Values.extraArgs -}}
{{- include "dipper.checkFlag" (list "extraArgs" (splitList "=" . | first) "^-+" $reserved) -}}
{{- end -}}
{{- range .Values.extraEnv -}}
{{- include "dipper.checkFlag" (list "extraEnv" (toString .name) "^(etcd|dipper)-" $reserved) -}}
{{- end -}}
{{- end -}}

{{/* Refuses an argument or variable that sets a reserved flag. Takes (list VALUE-NAME ITEM PREFIX-PATTERN RESERVED-FLAGS). */}}
{{- define "dipper.checkFlag" -}}
{{- $value := index . 0 -}}
{{- $item := index . 1 -}}
{{- $flag := regexReplaceAll (index . 2) (lower $item | replace "_" "-") "--" -}}
{{- if eq $flag "--force-new-cluster" -}}
{{- fail (printf "%s must not contain %s: every pod would become a cluster of its own. To recover from a lost quorum, run `dipperctl recover` in a pod that has its data" $value $item) -}}
{{- else if has $flag (index . 3) -}}
{{- fail (printf "%s must not contain %s: the chart sets this flag, or it would break automatic membership" $value $item) -}}
{{- end -}}
{{- end -}}

{{/* Refuses an upgrade that would cost the quorum. Takes (list $ RUNNING-STATEFULSET POD-TEMPLATE-CHECKSUM). */}}
{{- define "dipper.checkUpgrade" -}}
{{- $ := index . 0 -}}
{{- $running := index . 1 -}}
{{- $name := include "dipper.fullname" $ -}}
{{- $annotations := $running.metadata.annotations | default dict -}}
{{- $restarts := ne (index . 2) (get $annotations "dipper/pod-checksum") -}}
{{- $old := int $running.spec.replicas -}}
{{- $new := int $.Values.replicaCount -}}
{{- $quorum := add1 (div $old 2) -}}

{{- $before := lookup "v1" "ConfigMap" $.Release.Namespace $name | dig "data" "members" "" | splitList "\n" | first -}}
{{- $after := include "dipper.members" $ | splitList "\n" | first -}}
{{- if and $before (ne $before $after) -}}
{{- fail (printf "this upgrade would change the peer URLs (%s to %s), and the members would lose contact. Keep tls.peer.enabled and clusterDomain as they were, or move the data to a new release" $before $after) -}}
{{- end -}}

{{- if lt $new $quorum -}}
{{- $advice := ternary "Scale down by 2 members at a time" "To get a single member, restore a backup into a new release" (gt $new 1) -}}
{{- fail (printf "cannot scale from %d to %d members: the pods are deleted before their members are removed, and that needs a quorum of %d. %s" $old $new $quorum $advice) -}}
{{- end -}}

{{- /* Members see the new list when the kubelet refreshes the ConfigMap, which takes up to 90 s by default. */ -}}
{{- with get $annotations "dipper/scaled-down-at" -}}
{{- $wait := sub (add (atoi .) 180) (now | unixEpoch | atoi) -}}
{{- if and (gt $wait 0) (or (lt $new $old) $restarts) -}}
{{- fail (printf "the cluster was just scaled down, and stopping another pod before the old members are removed could lose the quorum. Try again in %d s, or set upgradeChecks=false once `dipperctl member list` shows %d members" $wait $old) -}}
{{- end -}}
{{- end -}}

{{- $down := list -}}
{{- range until $old -}}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name .) -}}
{{- $isReady := false -}}
{{- range dig "status" "conditions" list $pod -}}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) -}}
{{- end -}}
{{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) -}}
{{- $down = append $down . -}}
{{- end -}}
{{- end -}}

{{- if and (lt $new $old) $restarts -}}
{{- fail "cannot scale down and restart the pods in one upgrade, because too few members would be running. Change only replicaCount first" -}}
{{- end -}}

{{- with $down -}}
{{- $pod := printf "%s-%d" $name (first .) -}}
{{- if and (lt $new $old) (lt (first .) $new) -}}
{{- fail (printf "cannot scale down while pod %s is not ready: the remaining members must form a quorum of the old cluster. Check `kubectl logs %s`" $pod $pod) -}}
{{- end -}}
{{- /*
A rolling update starts at the highest ordinal, and waits until each new pod is ready. It therefore stops a ready pod while
another is down only if the ready pod has the higher ordinal.
*/ -}}
{{- $areReplacedFirst := eq (len .) (sub $old (first .) | int) -}}
{{- $isRolling := ne (dig "spec" "updateStrategy" "type" "" $running) "OnDelete" -}}
{{- if and $restarts $isRolling (not $areReplacedFirst) -}}
{{- fail (printf "cannot restart the pods while pod %s is not ready: stopping another member could lose the quorum. Check `kubectl logs %s`, and try again once it is ready. If it needs this upgrade to become ready, set the StatefulSet's updateStrategy to OnDelete first (docs/helm.md#upgrade-while-a-pod-is-down)" $pod $pod) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/*
Refuses to restore a snapshot more than once, or into a release that has volumes. Takes (list $ RUNNING-STATEFULSET).
upgradeChecks does not turn this off.
*/}}
{{- define "dipper.checkRestore" -}}
{{- $ := first . -}}
{{- $name := include "dipper.fullname" $ -}}
{{- $namespace := $.Release.Namespace -}}
{{- $claim := $.Values.restore.existingClaim -}}
{{- if not (and $claim $.Values.restore.path) -}}
{{- fail "set both restore.existingClaim and restore.path" -}}
{{- end -}}
{{- if $.Release.IsInstall -}}
{{- /* Argo CD runs install hooks at every sync, and its `lookup` finds nothing. */ -}}
{{- if not (lookup "v1" "PersistentVolumeClaim" $namespace $claim) -}}
{{- fail (printf "cannot find the claim %s of restore.existingClaim in namespace %s. Create it, and restore with `helm install`: a tool that only renders the chart cannot tell whether the snapshot was restored before" $claim $namespace) -}}
{{- end -}}
{{- range until 7 -}}
{{- $volume := printf "data-%s-%d" $name . -}}
{{- if lookup "v1" "PersistentVolumeClaim" $namespace $volume -}}
{{- fail (printf "cannot restore a snapshot: the claim %s exists and may hold data. Remove the restore values to use the existing volumes, or restore under another release name" $volume) -}}
{{- end -}}
{{- end -}}
{{- if lookup "v1" "ConfigMap" $namespace (print $name "-restore") -}}
{{- fail (printf "the restore values were used for an earlier installation, and their snapshot lacks all later writes. Remove them, or confirm another restore with `kubectl delete configmap %s-restore`" $name) -}}
{{- end -}}
{{- else if ne (include "dipper.restoreSource" $) (dig "metadata" "annotations" "dipper/restored-from" "" (last .)) -}}
{{- fail "an upgrade cannot restore a snapshot. Remove the restore values, or install a new release with them" -}}
{{- end -}}
{{- end -}}
