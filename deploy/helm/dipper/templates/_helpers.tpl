{{/*
Names, labels and URLs.

`helm upgrade --reuse-values` keeps the defaults of the installed chart. All templates must therefore render the same when a
value is missing that the schema does not require.
*/}}

{{- define "dipper.name" -}}
{{ .Values.nameOverride | default "dipper" }}
{{- end -}}

{{/* Kubernetes appends 11 characters to a StatefulSet's name in a label of at most 63. */}}
{{- define "dipper.fullname" -}}
{{- $name := include "dipper.name" . -}}
{{- $name = ternary .Release.Name (printf "%s-%s" .Release.Name $name) (contains $name .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "dipper.selectorLabels" -}}
app.kubernetes.io/name: {{ include "dipper.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "dipper.labels" -}}
{{ include "dipper.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* An object's name, namespace and labels. Takes (list $ NAME-SUFFIX [MORE-LABELS]). */}}
{{- define "dipper.metadata" -}}
{{- $ := first . -}}
{{- $more := slice . 2 | first | default dict -}}
name: {{ include "dipper.fullname" $ }}{{ index . 1 }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- mergeOverwrite (include "dipper.labels" $ | fromYaml) ($.Values.commonLabels | default dict) $more | toYaml | nindent 2 }}
{{- end -}}

{{- define "dipper.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (include "dipper.fullname" .) }}
{{- end -}}

{{/* A repository names a registry if its first component has a dot or a port. */}}
{{- define "dipper.image" -}}
{{- $repository := .Values.image.repository -}}
{{- $registry := dig "global" "imageRegistry" "" .Values.AsMap -}}
{{- if and $registry (not (regexMatch "^[^/]*[.:][^/]*/" $repository)) -}}
{{- $repository = printf "%s/%s" (trimSuffix "/" $registry) (trimPrefix "localhost/" $repository) -}}
{{- end -}}
{{- if .Values.image.digest -}}
{{ $repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}
{{- end -}}

{{/* The flags in extraArgs and extraEnv, as a JSON object. A value that only the kubelet knows starts with `$(`. */}}
{{- define "dipper.extraFlags" -}}
{{- $flags := dict -}}
{{- range .Values.extraEnv -}}
{{- if hasPrefix "ETCD_" .name -}}
{{- $value := ternary (printf "$(%s)" .name) (.value | default "") (not (empty .valueFrom)) -}}
{{- $_ := set $flags (trimPrefix "ETCD_" .name | lower | replace "_" "-" | print "--") $value -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraArgs -}}
{{- $parts := append (regexSplit "=" . 2) "true" -}}
{{- $_ := set $flags (first $parts) (index $parts 1) -}}
{{- end -}}
{{- toJson $flags -}}
{{- end -}}

{{/* The DNS domain in which each pod has a name. */}}
{{- define "dipper.podDomain" -}}
{{ include "dipper.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "dipper.peerScheme" -}}
{{ ternary "https" "http" .Values.tls.peer.enabled }}
{{- end -}}

{{- define "dipper.clientScheme" -}}
{{ ternary "http" "https" (empty (include "dipper.hasTls" (list . "client"))) }}
{{- end -}}

{{/*
Returns "true" if a port has TLS, and otherwise nothing. Takes (list $ "peer") or (list $ "client").

If tls.client.enabled is unset, an existing release keeps what it has, because a change would cut off all its clients.
*/}}
{{- define "dipper.hasTls" -}}
{{- $ := first . -}}
{{- $tls := get $.Values.tls (last .) -}}
{{- $name := include "dipper.fullname" $ -}}
{{- $enabled := $tls.enabled -}}
{{- if kindIs "bool" $enabled -}}
{{- else if or $tls.existingSecret $tls.requireCertificate $tls.extraDnsNames -}}
{{- $enabled = true -}}
{{- else -}}
{{- $running := lookup "apps/v1" "StatefulSet" $.Release.Namespace $name -}}
{{- $ownsPassword := or $.Values.auth.existingSecret (not $.Values.auth.enabled) -}}
{{- $ownsPeerSecret := or $.Values.tls.peer.existingSecret $.Values.tls.certManager.enabled $.Values.join.existingSecret -}}
{{- if $running -}}
{{- $enabled = contains "--listen-client-urls=https:" (toJson $running.spec.template.spec.containers) -}}
{{- else if or $.Release.IsUpgrade (and $ownsPassword $ownsPeerSecret) -}}
{{- /* These are the values for Argo CD and `helm template`, to which every release looks new. */ -}}
{{- fail "cannot tell whether this release already serves clients without TLS. Set tls.client.enabled: true for a new release, or false to keep its plaintext clients working" -}}
{{- else if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-0" $name) -}}
{{- /* `helm uninstall` has kept the volumes, and the certificate if there was one. */ -}}
{{- $enabled = lookup "v1" "Secret" $.Release.Namespace (printf "%s-client-tls" $name) -}}
{{- else -}}
{{- $enabled = true -}}
{{- end -}}
{{- end -}}
{{- if $enabled }}true{{ end -}}
{{- end -}}

{{/* The declared members, one name=peerURL per line. */}}
{{- define "dipper.members" -}}
{{- range until (int .Values.replicaCount) -}}
{{- $pod := printf "%s-%d" (include "dipper.fullname" $) . -}}
{{ $pod }}={{ include "dipper.peerScheme" $ }}://{{ $pod }}.{{ include "dipper.podDomain" $ }}:2380
{{ end -}}
{{- end -}}

{{/* The client URLs of the declared members, separated by commas. */}}
{{- define "dipper.endpoints" -}}
{{- $urls := list -}}
{{- range until (int .Values.replicaCount) -}}
{{- $urls = append $urls (printf "%s://%s-%d.%s:2379" (include "dipper.clientScheme" $) (include "dipper.fullname" $) . (include "dipper.podDomain" $)) -}}
{{- end -}}
{{- join "," $urls -}}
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
{{- $names = concat $names ($.Values.tls.client.extraDnsNames | default list) | uniq -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}
