{{- /*
Removes the members before a smaller replicaCount deletes their pods.

Helm runs these hooks, in the order of their weights, before it changes any object. The first replaces the list of declared
members, so that the leader removes the others while they still vote. The second waits for that.
*/}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "dipper.fullname" .) }}
{{- if and .Values.upgradeChecks (lt (int .Values.replicaCount) (int (dig "spec" "replicas" 0 $running))) }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "dipper.metadata" (list . "") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "0"
    # It remains the release's own ConfigMap.
    meta.helm.sh/release-name: {{ quote .Release.Name }}
    meta.helm.sh/release-namespace: {{ quote .Release.Namespace }}
data:
  members: |
    {{- include "dipper.members" . | trim | nindent 4 }}
---
{{- $names := list }}
{{- range until (int .Values.replicaCount) }}
{{- $names = append $names (printf "%s-%d" (include "dipper.fullname" $) .) }}
{{- end }}
{{- $access := include "dipper.toolAccess" (list . "") | fromYaml }}
{{- $container := dict
  "args" (list "member" "list" (print "--wait-for=" (join "," $names)) (print "--endpoints=" (include "dipper.endpoints" .)))
  "env" $access.env
  "resources" (dict "requests" (dict "cpu" "10m" "memory" "32Mi") "limits" (dict "cpu" "500m" "memory" "128Mi"))
  "volumeMounts" $access.mounts
}}
{{- $spec := dict "restartPolicy" "Never" "serviceAccountName" (include "dipper.serviceAccount" .) "volumes" $access.volumes }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "dipper.metadata" (list . "-scale-down") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Members see the new list when the kubelet refreshes it, which takes up to 90 s by default. Helm waits for 300 s.
  activeDeadlineSeconds: 290
  template:
    {{- include "dipper.toolPod" (list . "scale-down" $container $spec) | nindent 4 }}
{{- end }}
