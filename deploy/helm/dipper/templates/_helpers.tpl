{{/* Names, labels and URLs. */}}

{{/* Kubernetes appends 11 characters to a StatefulSet's name in a label of at most 63. */}}
{{- define "dipper.fullname" -}}
{{- $name := ternary .Release.Name (printf "%s-dipper" .Release.Name) (contains "dipper" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "dipper.selectorLabels" -}}
app.kubernetes.io/name: dipper
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "dipper.labels" -}}
{{ include "dipper.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* An object's name, namespace and labels. Takes (list $ NAME-SUFFIX). The labels come last, so more can follow. */}}
{{- define "dipper.metadata" -}}
{{- $ := first . -}}
name: {{ include "dipper.fullname" $ }}{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "dipper.labels" $ | nindent 2 }}
{{- end -}}

{{- define "dipper.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}
{{- end -}}

{{/* The DNS domain in which each pod has a name. */}}
{{- define "dipper.podDomain" -}}
{{ include "dipper.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "dipper.peerScheme" -}}
{{ ternary "https" "http" .Values.tls.peer.enabled }}
{{- end -}}

{{- define "dipper.clientScheme" -}}
{{ ternary "https" "http" .Values.tls.client.enabled }}
{{- end -}}

{{/* The declared members, one name=peerURL per line. */}}
{{- define "dipper.members" -}}
{{- range until (int .Values.replicaCount) -}}
{{- $pod := printf "%s-%d" (include "dipper.fullname" $) . -}}
{{ $pod }}={{ include "dipper.peerScheme" $ }}://{{ $pod }}.{{ include "dipper.podDomain" $ }}:2380
{{ end -}}
{{- end -}}

{{/* The snapshot file to restore as CLAIM/PATH, or nothing. */}}
{{- define "dipper.restoreSource" -}}
{{- with .Values.restore -}}
{{ list .existingClaim .path | compact | join "/" }}
{{- end -}}
{{- end -}}

{{- define "dipper.rootSecret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-root" (include "dipper.fullname" .)) }}
{{- end -}}

{{- define "dipper.rootSecretKey" -}}
{{ ternary .Values.auth.existingSecretKey "password" (not (empty .Values.auth.existingSecret)) }}
{{- end -}}

{{/* The Secret with a port's certificate. Takes (list $ "peer") or (list $ "client"). */}}
{{- define "dipper.tlsSecret" -}}
{{- $ := first . -}}
{{- $port := last . -}}
{{ (get $.Values.tls $port).existingSecret | default (printf "%s-%s-tls" (include "dipper.fullname" $) $port) }}
{{- end -}}

{{/* The DNS names in a port's certificate, as a JSON array. The wildcard keeps it valid when members are added. */}}
{{- define "dipper.dnsNames" -}}
{{- $ := first . -}}
{{- $names := list (printf "*.%s" (include "dipper.podDomain" $)) -}}
{{- if eq (last .) "client" -}}
{{- $service := include "dipper.fullname" $ -}}
{{- $inNamespace := printf "%s.%s" $service $.Release.Namespace -}}
{{- $full := printf "%s.svc.%s" $inNamespace $.Values.clusterDomain -}}
{{- $names = concat $names (list $service $inNamespace (printf "%s.svc" $inNamespace) $full "localhost") -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}
