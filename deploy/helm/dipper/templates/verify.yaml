{{- /* The nightly `dipperctl snapshot verify`, if there are backups that another pod can read. */}}
{{- $verify := .Values.verify | default dict }}
{{- $flags := include "dipper.extraFlags" . | fromJson }}
{{- $archive := .Values.archive.url | default (and .Values.archive.existingClaim "/mnt/archive") | default (get $flags "--backup-to") }}
{{- /* A standby writes no archive. */}}
{{- if dig "standby" "enabled" false .Values.AsMap }}
{{- $archive = "" }}
{{- end }}

{{- /* The members' own volumes, the disks of their nodes and paths with their names are out of reach. */}}
{{- $volumes := list }}
{{- $isShared := dict }}
{{- range .Values.extraVolumes }}
{{- if not (or .hostPath .ephemeral) }}
{{- $volumes = append $volumes . }}
{{- $_ := set $isShared .name true }}
{{- end }}
{{- end }}
{{- $mounts := list (dict "name" "tmp" "mountPath" "/tmp") }}
{{- $isReadable := dict }}
{{- with .Values.archive.existingClaim }}
{{- $volumes = append $volumes (dict "name" "archive" "persistentVolumeClaim" (dict "claimName" .)) }}
{{- $mounts = append $mounts (dict "name" "archive" "mountPath" "/mnt/archive") }}
{{- $_ := set $isReadable "/mnt/archive" true }}
{{- end }}
{{- range .Values.extraVolumeMounts }}
{{- $isMounted := and (hasKey $isShared .name) (not .subPathExpr) }}
{{- $_ := set $isReadable (clean .mountPath) $isMounted }}
{{- if $isMounted }}
{{- $mounts = append $mounts . }}
{{- end }}
{{- end }}

{{- $locations := list }}
{{- range $flag, $path := dict "--from" $archive "--backup-dir" (get $flags "--backup-dir") }}
{{- $isFound := regexMatch "^((s3|gs|az)://|[$][(])" $path }}
{{- /* The keys are sorted, so the innermost mount comes last. */}}
{{- range $mountPath, $isMounted := $isReadable }}
{{- if hasPrefix (print $mountPath "/") (print (clean $path) "/") }}
{{- $isFound = $isMounted }}
{{- end }}
{{- end }}
{{- if and $isFound (not (contains "$(POD_NAME)" $path)) }}
{{- $locations = append $locations (printf "%s=%s" $flag $path) }}
{{- end }}
{{- end }}

{{- if and $locations (dig "enabled" true $verify) }}
{{- $args := concat (list "snapshot" "verify" "--record") $locations }}
{{- $volumes = append $volumes (dict "name" "tmp" "emptyDir" dict) }}
{{- with $verify.identitySecret }}
{{- $args = append $args "--identity=/etc/dipper/identity/identity" }}
{{- $volumes = append $volumes (dict "name" "identity" "secret" (dict "secretName" . "defaultMode" 288)) }}
{{- $mounts = append $mounts (dict "name" "identity" "mountPath" "/etc/dipper/identity" "readOnly" true) }}
{{- end }}
{{- $container := dict
  "args" (concat $args ($verify.extraArgs | default list))
  "env" (.Values.extraEnv | default list)
  "resources" ($verify.resources | default .Values.resources | default dict)
  "volumeMounts" $mounts
}}
{{- with .Values.archive.existingSecret }}
{{- $_ := set $container "envFrom" (list (dict "secretRef" (dict "name" .))) }}
{{- end }}
{{- $spec := dict "restartPolicy" "Never" "serviceAccountName" (include "dipper.serviceAccount" .) "volumes" $volumes }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- /* Kubernetes allows 52 characters. */}}
  {{- $name := printf "%s-verify" (include "dipper.fullname" . | trunc 45 | trimSuffix "-") }}
  {{- set (include "dipper.metadata" (list . "") | fromYaml) "name" $name | toYaml | nindent 2 }}
spec:
  schedule: {{ $verify.schedule | default "17 2 * * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # One retry covers an eviction.
      backoffLimit: 1
      # A run that hangs must not block the next one.
      activeDeadlineSeconds: 72000
      template:
        {{- include "dipper.toolPod" (list . "verify" $container $spec) | nindent 8 }}
{{- end }}
