apiVersion: v1
kind: Service
metadata:
  name: {{ include "kodiak.name" . }}
  labels: {{- include "kodiak.labels" . | nindent 4 }}
spec:
  type: {{ .Values.serviceType }}
  selector: {{- include "kodiak.selector" . | nindent 4 }}
  ports:
    - { name: s3, port: 9000 }
    {{- if and .Values.dashboard (eq (int .Values.nodes) 1) }}
    - { name: dashboard, port: 9001 }
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kodiak.name" . }}-peers
  labels: {{- include "kodiak.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Pods must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {{- include "kodiak.selector" . | nindent 4 }}
  ports:
    - { name: metrics, port: 9002 }
    - { name: cluster, port: 9003 }
    - { name: discovery, port: 9004 }
