{{- /*
Restores a snapshot file into the first member's volume, as a cluster of one. The other members then join it. These are
install hooks, so no restart, lost volume, upgrade or rollback runs them again. The claim and the ConfigMap outlive the
release, and `dipper.checkRestore` refuses another restore while either exists.
*/}}
{{- if and .Release.IsInstall (include "dipper.restoreSource" .) }}
{{- $member := include "dipper.members" . | splitList "\n" | first | splitList "=" }}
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
            - --bump-to=now
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dipper}
            - {name: snapshot, mountPath: /mnt/snapshot, readOnly: true}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-{{ first $member }}
        - name: snapshot
          persistentVolumeClaim:
            claimName: {{ .Values.restore.existingClaim | quote }}
            readOnly: true
{{- end }}
