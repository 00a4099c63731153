{{- /* A certificate for each port that has TLS but no existingSecret: from cert-manager, or generated once. */}}
{{- range $port := list "peer" "client" }}
{{- $tls := get $.Values.tls $port }}
{{- if and (include "dipper.hasTls" (list $ $port)) (not $tls.existingSecret) }}
{{- $secret := include "dipper.tlsSecret" (list $ $port) }}
{{- $names := include "dipper.dnsNames" (list $ $port) | fromJsonArray }}
{{- /* With client certificates the common name is a user, so it must not be one that exists, such as root. */}}
{{- $commonName := printf "%s-%s" (include "dipper.fullname" $) $port }}
---
{{- if $.Values.tls.certManager.enabled }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "dipper.metadata" (list $ (printf "-%s" $port)) | nindent 2 }}
spec:
  secretName: {{ $secret }}
  commonName: {{ $commonName }}
  dnsNames: {{ toJson $names }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  {{- pick $.Values.tls.certManager "issuerRef" "duration" "renewBefore" | toYaml | nindent 2 }}
{{- else }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace $secret }}
{{- /* An existing certificate is kept, so the annotation goes on listing the names that it was generated with. */}}
{{- $extraNames := $tls.extraDnsNames | default list }}
{{- if $existing }}
{{- $covered := dig "metadata" "annotations" "dipper/extra-dns-names" "" $existing | splitList "," | compact }}
{{- range $extraNames }}
{{- if not (has . $covered) }}
{{- fail (printf "the generated certificate does not cover %s, and the key of its CA was not kept. Set tls.client.existingSecret, or run `kubectl delete secret %s`, upgrade again, and give all clients the new ca.crt" . $secret) }}
{{- end }}
{{- end }}
{{- $extraNames = $covered }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "dipper.metadata" (list $ (printf "-%s-tls" $port)) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- with $extraNames }}
    dipper/extra-dns-names: {{ join "," . | quote }}
    {{- end }}
type: kubernetes.io/tls
data:
  {{- with $existing }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- $ca := genCA (printf "%s-ca" $commonName) 3650 }}
  {{- $certificate := genSignedCert $commonName nil $names 3650 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
