{{/*
The pods that run dipperctl beside the members. Each template takes (list $ COMPONENT).

They have a name label of their own, so that no Service, disruption budget or spread constraint counts them as members.
*/}}

{{- define "dipper.toolLabels" -}}
{{- $ := first . -}}
app.kubernetes.io/name: {{ printf "%s-%s" (include "dipper.name" $ | trunc 52) (last .) | quote }}
app.kubernetes.io/instance: {{ $.Release.Name | quote }}
{{- end -}}

{{/* A pod template. Takes (list $ COMPONENT CONTAINER SPEC), whose last two add to the fields that all such pods share. */}}
{{- define "dipper.toolPod" -}}
{{- $ := first . -}}
{{- $labels := include "dipper.toolLabels" (slice . 0 2) | fromYaml -}}
{{- $metadata := dict "labels" (mergeOverwrite (dict) ($.Values.commonLabels | default dict) $.Values.podLabels $labels) -}}
{{- with $.Values.podAnnotations -}}
{{- $_ := set $metadata "annotations" . -}}
{{- end -}}
{{- $container := dict
  "name" (index . 1)
  "image" (include "dipper.image" $)
  "imagePullPolicy" $.Values.image.pullPolicy
  "command" (list "dipperctl")
  "terminationMessagePolicy" "FallbackToLogsOnError"
  "securityContext" $.Values.securityContext
-}}
{{- /* A rule that keeps the members apart could leave no node for this pod, and their priority could let it evict others. */ -}}
{{- $spec := omit (include "dipper.podSettings" $ | fromYaml) "affinity" "priorityClassName" -}}
{{- with dig "affinity" "nodeAffinity" dict $.Values.AsMap -}}
{{- $_ := set $spec "affinity" (dict "nodeAffinity" .) -}}
{{- end -}}
{{- $_ := set $spec "containers" (list (merge $container (index . 2))) -}}
{{- dict "metadata" $metadata "spec" (merge $spec (index . 3)) | toYaml -}}
{{- end -}}
