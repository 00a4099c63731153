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
{{- $reserved := list "--initial-cluster" "--config-file" "--force-new-cluster" "--discovery-srv" -}}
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
{{- $flag := splitList "=" . | first -}}
{{- if has $flag $reserved -}}
{{- fail (printf "extraArgs must not contain %s: the chart sets this flag, or it would break automatic membership" $flag) -}}
{{- end -}}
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

{{- if lt $new $old -}}
{{- if $restarts -}}
{{- fail "cannot scale down and restart the pods in one upgrade, because too few members would be running. Change only replicaCount first" -}}
{{- end -}}
{{- range until $new -}}
{{- $pod := printf "%s-%d" $name . -}}
{{- $isReady := false -}}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list -}}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) -}}
{{- end -}}
{{- if not $isReady -}}
{{- fail (printf "cannot scale down while pod %s is not ready: the remaining members must form a quorum of the old cluster. Check `kubectl logs %s`" $pod $pod) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
