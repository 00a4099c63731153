apiVersion: v1
kind: Service
metadata:
  {{- include "dipper.metadata" (list . "") | nindent 2 }}
    app.kubernetes.io/component: client
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "dipper.selectorLabels" . | nindent 4 }}
  ports:
    - {name: client, port: {{ int .Values.service.port }}, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "dipper.metadata" (list . "-headless") | nindent 2 }}
    app.kubernetes.io/component: members
spec:
  clusterIP: None
  # Members must find each other before they can become ready, and while their zone is drained.
  publishNotReadyAddresses: true
  selector:
    {{- include "dipper.selectorLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
