{{- /* `dipperctl follow`, which makes this release a standby of another cluster. */}}
{{- if dig "standby" "enabled" false .Values.AsMap }}
{{- $standby := .Values.standby }}
{{- $labels := include "dipper.toolLabels" (list . "follow") }}
{{- $access := include "dipper.toolAccess" (list . "DEST_") | fromYaml }}
{{- $variables := dict "DESTINATION" (include "dipper.endpoints" .) "SCRATCH_DIR" "/tmp" "LISTEN_METRICS" (print .Values.listenAddress ":2383") }}
{{- $volumes := append $access.volumes (dict "name" "tmp" "emptyDir" dict) }}
{{- $mounts := append $access.mounts (dict "name" "tmp" "mountPath" "/tmp") }}
{{- with $standby.endpoints }}
{{- $_ := set $variables "ENDPOINTS" (join "," .) }}
{{- end }}
{{- with $standby.archiveUrl }}
{{- $_ := set $variables "FROM" . }}
{{- end }}
{{- with $standby.archiveClaim }}
{{- $_ := set $variables "FROM" "/mnt/source" }}
{{- $volumes = append $volumes (dict "name" "source" "persistentVolumeClaim" (dict "claimName" . "readOnly" true)) }}
{{- $mounts = append $mounts (dict "name" "source" "mountPath" "/mnt/source" "readOnly" true) }}
{{- end }}
{{- if $standby.tlsSecret }}
{{- $_ := set $variables "CACERT" "/etc/dipper/source-tls/ca.crt" }}
{{- end }}
{{- if $standby.clientCertificate }}
{{- $_ := set $variables "CERT" "/etc/dipper/source-tls/tls.crt" }}
{{- $_ := set $variables "KEY" "/etc/dipper/source-tls/tls.key" }}
{{- end }}
{{- if $standby.identitySecret }}
{{- $_ := set $variables "IDENTITY" "/etc/dipper/identity/identity" }}
{{- end }}
{{- /* None is mounted with subPath, so the kubelet keeps their files up to date. */}}
{{- range $name, $secret := dict "source-tls" $standby.tlsSecret "identity" $standby.identitySecret }}
{{- if $secret }}
{{- $volumes = append $volumes (dict "name" $name "secret" (dict "secretName" $secret "defaultMode" 288)) }}
{{- $mounts = append $mounts (dict "name" $name "mountPath" (print "/etc/dipper/" $name) "readOnly" true) }}
{{- end }}
{{- end }}
{{- $env := $access.env }}
{{- range $name, $value := $variables }}
{{- $env = append $env (dict "name" (print "ETCDCTL_" $name) "value" $value) }}
{{- end }}
{{- /* /health fails while the source is unreachable, which a restart would not fix. It is therefore no liveness probe. */}}
{{- $container := dict
  "args" (prepend ($standby.extraArgs | default list) "follow")
  "env" $env
  "ports" (list (dict "name" "metrics" "containerPort" 2383))
  "readinessProbe" (dict "httpGet" (dict "path" "/health" "port" "metrics") "periodSeconds" 5 "timeoutSeconds" 5)
  "resources" ($standby.resources | default .Values.resources | default dict)
  "volumeMounts" $mounts
}}
{{- with $standby.existingSecret }}
{{- $_ := set $container "envFrom" (list (dict "secretRef" (dict "name" .))) }}
{{- end }}
{{- $spec := dict "serviceAccountName" (include "dipper.serviceAccount" .) "volumes" $volumes }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "dipper.metadata" (list . "-follow") | nindent 2 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    {{- include "dipper.toolPod" (list . "follow" $container $spec) | nindent 4 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "dipper.metadata" (list . "-follow") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- $labels | nindent 6 }}
  policyTypes: [Ingress]
  {{- with .Values.networkPolicy.metrics }}
  ingress:
    - ports: [{port: 2383}]
      from:
        {{- toYaml . | nindent 8 }}
  {{- end }}
{{- end }}
{{- if .Values.monitoring.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "dipper.metadata" (list . "-follow" .Values.monitoring.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.monitoring.serviceMonitor.interval }}
      # A job with "etcd" in its name would count as members. The labels outlast the pod, so that an alert does too.
      relabelings:
        - {action: replace, targetLabel: job, replacement: dipper-follow}
        - {action: replace, targetLabel: instance, replacement: {{ include "dipper.fullname" . | quote }}}
        - {action: labeldrop, regex: pod}
{{- end }}
{{- end }}
