{{/* The pod template. It must not depend on replicaCount, so that scaling restarts no pod. */}}
{{- define "dipper.pod" -}}
metadata:
  labels:
    {{- include "dipper.selectorLabels" . | nindent 4 }}
    {{- with mergeOverwrite (dict) (.Values.commonLabels | default dict) .Values.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with .Values.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  serviceAccountName: {{ include "dipper.serviceAccount" . | quote }}
  {{- /* 30 is Kubernetes' default. Stating it would change the checksum of existing releases. */}}
  {{- $grace := .Values.terminationGracePeriodSeconds | default 30 | int }}
  {{- if ne $grace 30 }}
  terminationGracePeriodSeconds: {{ $grace }}
  {{- end }}
  {{- include "dipper.podSettings" . | nindent 2 }}
  topologySpreadConstraints:
    {{- include "dipper.spread" . | nindent 4 }}
  containers:
    - name: dipper
      image: {{ include "dipper.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [dipper]
      args:
        {{- include "dipper.args" . | nindent 8 }}
        {{- range .Values.extraArgs }}
        - {{ quote . }}
        {{- end }}
      env:
        {{- include "dipper.env" . | nindent 8 }}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.archive.existingSecret }}
      envFrom:
        - secretRef:
            name: {{ quote . }}
      {{- end }}
      ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
      # /livez also succeeds without a quorum and during a repair, when a restart would not help. Opening a large data
      # directory may take long, so the start gets 1 hour.
      startupProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 1800
      livenessProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 10
        timeoutSeconds: 10
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /readyz, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 3
      terminationMessagePolicy: FallbackToLogsOnError
      resources:
        {{- toYaml .Values.resources | nindent 8 }}
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/dipper}
        - {name: tmp, mountPath: /tmp}
        {{- range include "dipper.configVolumes" . | fromYamlArray }}
        - {name: {{ .name }}, mountPath: /etc/dipper/{{ .name }}, readOnly: true}
        {{- end }}
        {{- if .Values.archive.existingClaim }}
        - {name: archive, mountPath: /mnt/archive}
        {{- end }}
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: tmp
      emptyDir: {}
    {{- include "dipper.configVolumes" . | nindent 4 }}
    {{- with .Values.archive.existingClaim }}
    - name: archive
      persistentVolumeClaim:
        claimName: {{ quote . }}
    {{- end }}
    {{- with .Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end -}}

{{/* A constraint without a selector would count no pod, so it gets the members' selector. */}}
{{- define "dipper.spread" -}}
{{- $defaults := dict "kubernetes.io/hostname" .Values.spread.nodes "topology.kubernetes.io/zone" .Values.spread.zones -}}
{{- $selector := dict "labelSelector" (dict "matchLabels" (include "dipper.selectorLabels" . | fromYaml)) -}}
{{- $constraints := list -}}
{{- range .Values.topologySpreadConstraints -}}
{{- $defaults = omit $defaults .topologyKey -}}
{{- $constraints = append $constraints (ternary . (merge (dict) . $selector) (not (empty .labelSelector))) -}}
{{- end -}}
{{- range $key, $strictness := $defaults -}}
{{- $constraint := dict "topologyKey" $key "maxSkew" 1 "whenUnsatisfiable" $strictness "nodeTaintsPolicy" "Honor" -}}
{{- $constraints = append $constraints (merge $constraint $selector) -}}
{{- end -}}
{{- toYaml $constraints -}}
{{- end -}}

{{/* The part of the pod spec that is not about its container. */}}
{{- define "dipper.podSettings" -}}
automountServiceAccountToken: false
# A Service named etcd would otherwise set ETCD_* variables, which dipper reads as flags.
enableServiceLinks: false
{{- with .Values.image.pullSecrets | default (dig "global" "imagePullSecrets" list .Values.AsMap) }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }}
  {{- end }}
{{- end }}
{{- range $key := list "priorityClassName" "nodeSelector" "tolerations" "affinity" }}
{{- with get $.Values $key }}
{{- dict $key . | toYaml | nindent 0 }}
{{- end }}
{{- end }}
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- end -}}

{{- define "dipper.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size | quote }}
{{- end -}}

{{- define "dipper.args" -}}
{{- $domain := include "dipper.podDomain" . -}}
{{- $peer := include "dipper.peerScheme" . -}}
{{- $client := include "dipper.clientScheme" . -}}
- --name=$(POD_NAME)
- --data-dir=/var/lib/dipper/data
- --initial-cluster-state=auto
- --initial-cluster-file=/etc/dipper/cluster/members
- --initial-cluster-token={{ $domain }}
- --listen-peer-urls={{ $peer }}://{{ .Values.listenAddress }}:2380
- --initial-advertise-peer-urls={{ $peer }}://$(POD_NAME).{{ $domain }}:2380
- --listen-client-urls={{ $client }}://{{ .Values.listenAddress }}:2379
- --advertise-client-urls={{ $client }}://$(POD_NAME).{{ $domain }}:2379
- --listen-metrics-urls=http://{{ .Values.listenAddress }}:2381
{{- if not (hasKey (include "dipper.extraFlags" . | fromJson) "--drain-delay") }}
# A member that stops keeps serving until the Service has dropped it: 3 failed probes take 6 s.
- --drain-delay=10s
{{- end }}
{{- if .Values.auth.enabled }}
- --initial-root-password-file=/etc/dipper/auth/password
{{- end }}
{{- if .Values.tls.peer.enabled }}
- --peer-cert-file=/etc/dipper/peer-tls/tls.crt
- --peer-key-file=/etc/dipper/peer-tls/tls.key
- --peer-trusted-ca-file=/etc/dipper/peer-tls/ca.crt
- --peer-client-cert-auth=true
# DNS lags behind a pod's new address, so a peer is identified by the name in its certificate instead of its address.
# The name also keeps out other certificates of a shared CA.
- --peer-skip-client-san-verification=true
- --peer-cert-allowed-hostname={{ include "dipper.fullname" . }}-0.{{ $domain }}
{{- else }}
- --join-secret-file=/etc/dipper/join/secret
{{- end }}
{{- if include "dipper.hasTls" (list . "client") }}
- --cert-file=/etc/dipper/client-tls/tls.crt
- --key-file=/etc/dipper/client-tls/tls.key
{{- if .Values.tls.client.requireCertificate }}
- --trusted-ca-file=/etc/dipper/client-tls/ca.crt
- --client-cert-auth=true
{{- end }}
{{- end }}
{{- with .Values.archive }}
{{- if or .url .existingClaim }}
- {{ printf "--backup-to=%s" (.url | default "/mnt/archive") | quote }}
- --backup-retention={{ .retention }}
{{- with .recipients }}
- --backup-recipients={{ join "," . }}
{{- end }}
{{- if .autoRestore }}
- --auto-restore=true
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The ETCDCTL_* variables let `kubectl exec POD -- dipperctl ...` work without flags. */}}
{{- define "dipper.env" -}}
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
{{- if .Values.zoneFromNode }}
# Empty if the pod has no such label. The member then has no zone.
- name: ETCD_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
{{- if .Values.archive.existingSecret }}
# These override the Secret's keys, which the chart cannot check. dipper ignores empty variables.
- {name: ETCD_FORCE_NEW_CLUSTER, value: ""}
- {name: ETCD_CONFIG_FILE, value: ""}
{{- end }}
- name: ETCDCTL_ENDPOINTS
  value: {{ include "dipper.clientScheme" . }}://$(POD_NAME).{{ include "dipper.podDomain" . }}:2379
{{- if .Values.auth.enabled }}
- name: ETCDCTL_USER
  value: root
- name: ETCDCTL_PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ include "dipper.rootSecret" . | quote }}
      key: {{ include "dipper.rootSecretKey" . | quote }}
{{- end }}
{{- if include "dipper.hasTls" (list . "client") }}
- {name: ETCDCTL_CACERT, value: /etc/dipper/client-tls/ca.crt}
{{- if .Values.tls.client.requireCertificate }}
- {name: ETCDCTL_CERT, value: /etc/dipper/client-tls/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/dipper/client-tls/tls.key}
{{- end }}
{{- end }}
{{- end -}}

{{/* The volumes under /etc/dipper. None is mounted with subPath, so the kubelet keeps their files up to date. */}}
{{- define "dipper.configVolumes" -}}
- name: cluster
  configMap:
    name: {{ include "dipper.fullname" . }}
{{- if .Values.auth.enabled }}
- name: auth
  secret:
    secretName: {{ include "dipper.rootSecret" . | quote }}
    defaultMode: 288 # 0440
    items:
      - {key: {{ include "dipper.rootSecretKey" . | quote }}, path: password}
{{- end }}
{{- if not .Values.tls.peer.enabled }}
- name: join
  secret:
    secretName: {{ .Values.join.existingSecret | default (printf "%s-join" (include "dipper.fullname" .)) | quote }}
    defaultMode: 288
    items:
      - {key: {{ ternary .Values.join.existingSecretKey "secret" (not (empty .Values.join.existingSecret)) | quote }}, path: secret}
{{- end }}
{{- range $port := list "peer" "client" }}
{{- if include "dipper.hasTls" (list $ $port) }}
- name: {{ $port }}-tls
  secret:
    secretName: {{ include "dipper.tlsSecret" (list $ $port) | quote }}
    defaultMode: 288
{{- end }}
{{- end }}
{{- end -}}
