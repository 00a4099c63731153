{{/* Checks of an upgrade against the objects in the cluster. */}}

{{/* Refuses an upgrade that would rename the members or their selector. Takes (list $ RUNNING-STATEFULSET). */}}
{{- define "dipper.checkNames" -}}
{{- $ := first . -}}
{{- $name := include "dipper.fullname" $ -}}
{{- $advice := "Keep nameOverride and fullnameOverride as they were, or move the data to a new release" -}}
{{- with last . -}}
{{- if ne (get .spec.selector.matchLabels "app.kubernetes.io/name") (include "dipper.name" $) -}}
{{- fail (printf "this upgrade would change the selector, and the Services would lose the members. %s" $advice) -}}
{{- end -}}
{{- else -}}
{{- range (lookup "apps/v1" "StatefulSet" $.Release.Namespace "").items -}}
{{- $labels := .metadata.labels | default dict -}}
{{- if and (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (regexMatch (printf "^%s-[0-9]+[.]" $.Chart.Name) (get $labels "helm.sh/chart")) -}}
{{- fail (printf "this upgrade would replace the StatefulSet %s with %s, which has other volumes. %s" .metadata.name $name $advice) -}}
{{- end -}}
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
{{- fail (printf "cannot scale from %d to %d members: the leader removes members only if a quorum of %d remains. %s" $old $new $quorum $advice) -}}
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
{{- fail "cannot scale down and restart the pods in one upgrade, because the members are removed with the settings that they have now. Change only replicaCount first" -}}
{{- end -}}

{{- with $down -}}
{{- $pod := printf "%s-%d" $name (first .) -}}
{{- if and (lt $new $old) (lt (first .) $new) -}}
{{- fail (printf "cannot scale down while pod %s is not ready: the leader removes members only while the remaining ones are healthy. Check `kubectl logs %s`" $pod $pod) -}}
{{- end -}}
{{- /*
A rolling update starts at the highest ordinal, and waits until each new pod is ready. It therefore stops a ready pod while
another is down only if the ready pod has the higher ordinal.
*/ -}}
{{- $areReplacedFirst := eq (len .) (sub $old (first .) | int) -}}
{{- $isRolling := ne (dig "spec" "updateStrategy" "type" "" $running) "OnDelete" -}}
{{- if and $restarts $isRolling (not $areReplacedFirst) -}}
{{- fail (printf "cannot restart the pods while pod %s is not ready: stopping another member could lose the quorum. Check `kubectl logs %s`, and try again once it is ready. If it needs this upgrade to become ready, set the StatefulSet's updateStrategy to OnDelete first (docs/operate/helm.md#upgrade-while-a-pod-is-down)" $pod $pod) -}}
{{- end -}}
{{- end -}}
{{- end -}}
