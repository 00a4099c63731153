{{- include "dipper.checkValues" . }}
{{- $pod := include "dipper.pod" . }}
{{- $checksum := fromYaml $pod | toJson | sha256sum }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "dipper.fullname" .) }}
{{- if and .Release.IsUpgrade .Values.upgradeChecks }}
{{- include "dipper.checkNames" (list . $running) }}
{{- end }}
{{- if and $running .Values.upgradeChecks }}
{{- include "dipper.checkUpgrade" (list . $running $checksum) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "dipper.metadata" (list . "") | nindent 2 }}
  # The next upgrade's checks read this.
  annotations:
    dipper/pod-checksum: {{ quote $checksum }}
spec:
  replicas: {{ int .Values.replicaCount }}
  serviceName: {{ include "dipper.fullname" . }}-headless
  # No pod is ready before all founders have started.
  podManagementPolicy: Parallel
  # Lets the peers resolve a restarted pod's new address before the next pod stops.
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "dipper.selectorLabels" . | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        {{- with .Values.persistence.annotations }}
        annotations:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        {{- include "dipper.claimSpec" . | nindent 8 }}
