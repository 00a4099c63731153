{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "dipper.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "dipper.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2380}]
      from:
        - podSelector:
            matchLabels:
              {{- include "dipper.selectorLabels" . | nindent 14 }}
    {{- /* A rule with an empty `from` would admit every source, so it is left out. */}}
    {{- with .Values.networkPolicy.clients }}
    - ports: [{port: 2379}]
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- with .Values.service.loadBalancerSourceRanges }}
    - ports: [{port: 2379}]
      from:
        {{- range . }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.metrics }}
    - ports: [{port: 2381}]
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    - ports: [{port: 2379}]
      from:
        {{- range list "scale-down" "follow" }}
        - podSelector:
            matchLabels:
              {{- include "dipper.toolLabels" (list $ .) | nindent 14 }}
        {{- end }}
{{- end }}
