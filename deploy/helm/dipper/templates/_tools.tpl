{{/*
The pods that run dipperctl beside the members.

They have a name label of their own, so that no Service, disruption budget or spread constraint counts them as members.
*/}}

{{/* Takes (list $ COMPONENT). */}}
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

{{/*
The variables, volumes and mounts with which dipperctl reaches the members as root. Takes (list $ PREFIX), where PREFIX
follows ETCDCTL_ in the variables' names.
*/}}
{{- define "dipper.toolAccess" -}}
{{- $ := first . -}}
{{- $prefix := print "ETCDCTL_" (last .) -}}
{{- $env := list -}}
{{- $volumes := list -}}
{{- $mounts := list -}}
{{- if $.Values.auth.enabled -}}
{{- $password := dict "secretKeyRef" (dict "name" (include "dipper.rootSecret" $) "key" (include "dipper.rootSecretKey" $)) -}}
{{- $env = list (dict "name" (print $prefix "USER") "value" "root") (dict "name" (print $prefix "PASSWORD") "valueFrom" $password) -}}
{{- end -}}
{{- if include "dipper.hasTls" (list $ "client") -}}
{{- $files := dict "CACERT" "ca.crt" -}}
{{- if $.Values.tls.client.requireCertificate -}}
{{- $files = dict "CACERT" "ca.crt" "CERT" "tls.crt" "KEY" "tls.key" -}}
{{- end -}}
{{- $items := list -}}
{{- range $variable, $file := $files -}}
{{- $env = append $env (dict "name" (print $prefix $variable) "value" (print "/etc/dipper/client-tls/" $file)) -}}
{{- $items = append $items (dict "key" $file "path" $file) -}}
{{- end -}}
{{- $secret := dict "secretName" (include "dipper.tlsSecret" (list $ "client")) "defaultMode" 288 "items" $items -}}
{{- $volumes = list (dict "name" "client-tls" "secret" $secret) -}}
{{- $mounts = list (dict "name" "client-tls" "mountPath" "/etc/dipper/client-tls" "readOnly" true) -}}
{{- end -}}
{{- dict "env" $env "volumes" $volumes "mounts" $mounts | toYaml -}}
{{- end -}}
