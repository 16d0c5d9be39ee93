{{- if gt (int .Values.nodes) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kodiak.name" . }}
  labels: {{- include "kodiak.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kodiak.selector" . | nindent 6 }}
{{- end }}
