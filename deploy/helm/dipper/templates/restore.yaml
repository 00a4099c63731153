{{- /*
Restores a snapshot file into the first member's volume, as a cluster of one. The other members then join it. These are
install hooks, so no restart, lost volume, upgrade or rollback runs them again. The claim and the ConfigMap outlive the
release, and `dipper.checkRestore` refuses another restore while either exists.
*/}}
{{- if and .Release.IsInstall (include "dipper.restoreSource" .) }}
{{- $member := include "dipper.members" . | splitList "\n" | first | splitList "=" }}
{{- /* The archive may show later revisions than the snapshot. A Job without access to it needs a named one. */}}
{{- $named := .Values.restore.bumpAbove | default 0 | int64 }}
{{- $archive := ternary .Values.archive (dict) (eq $named 0) }}
{{- /* Some storage drivers cannot mount one claim as two volumes of a pod. */}}
{{- $mountsArchive := and $archive.existingClaim (ne $archive.existingClaim .Values.restore.existingClaim) }}
{{- /* The extra volumes that may hold a bucket's credentials or CA. */}}
{{- $credentials := dict }}
{{- range .Values.extraVolumes }}
{{- if and $archive.url (or .secret .configMap .projected) }}
{{- $_ := set $credentials .name . }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "dipper.metadata" (list . "-restore") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-weight: "-1"
data:
  source: {{ include "dipper.restoreSource" . | quote }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ first $member }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "dipper.selectorLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-weight: "-1"
    # Replaces the default policy, which deletes an existing object of this name.
    helm.sh/hook-delete-policy: never
    {{- with .Values.persistence.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "dipper.claimSpec" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "dipper.metadata" (list . "-restore") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install
    # Even a finished pod would block the deletion of its claims.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # The pod lacks the members' labels, so that the Services and the disruption budget ignore it.
  template:
    {{- with .Values.commonLabels }}
    metadata:
      labels:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    spec:
      restartPolicy: Never
      {{- /* An account that the chart creates does not exist yet. */}}
      {{- if and $archive.url (eq (toString .Values.serviceAccount.create) "false") }}
      serviceAccountName: {{ include "dipper.serviceAccount" . | quote }}
      {{- end }}
      {{- include "dipper.podSettings" . | nindent 6 }}
      containers:
        - name: restore
          image: {{ include "dipper.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [dipperctl, snapshot, restore]
          args:
            - {{ print "/mnt/snapshot/" .Values.restore.path | quote }}
            - --data-dir=/var/lib/dipper/data
            - --name={{ first $member }}
            - --initial-cluster={{ join "=" $member }}
            - --initial-advertise-peer-urls={{ last $member }}
            # Gives each restore of the same file another cluster ID.
            - --initial-cluster-token={{ uuidv4 }}
            - --bump-above={{ $named }}
            {{- if $archive.url }}
            - {{ print "--bump-above-archive=" $archive.url | quote }}
            {{- else if $archive.existingClaim }}
            - --bump-above-archive={{ if $mountsArchive }}/mnt/archive{{ else }}/mnt/snapshot{{ end }}
            {{- end }}
          {{- if and $archive.url .Values.extraEnv }}
          env:
            {{- toYaml .Values.extraEnv | nindent 12 }}
          {{- end }}
          {{- if and $archive.url $archive.existingSecret }}
          envFrom:
            - secretRef:
                name: {{ quote $archive.existingSecret }}
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dipper}
            - {name: snapshot, mountPath: /mnt/snapshot, readOnly: true}
            {{- if $mountsArchive }}
            - {name: archive, mountPath: /mnt/archive, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            {{- if hasKey $credentials .name }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-{{ first $member }}
        - name: snapshot
          persistentVolumeClaim:
            claimName: {{ .Values.restore.existingClaim | quote }}
            readOnly: true
        {{- if $mountsArchive }}
        - name: archive
          persistentVolumeClaim:
            claimName: {{ quote $archive.existingClaim }}
        {{- end }}
        {{- range $credentials }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
