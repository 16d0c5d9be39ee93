apiVersion: v1
kind: Service
metadata:
  name: {{ include "kodiak.name" . }}
  labels: {{- include "kodiak.labels" . | nindent 4 }}
  annotations: {{ toJson (.Values.serviceAnnotations | default dict) }}
spec:
  type: {{ .Values.serviceType }}
  selector: {{- include "kodiak.selector" . | nindent 4 }}
  ports:
    - { name: s3, port: 9000 }
    {{- if include "kodiak.hasDashboard" . }}
    - { name: dashboard, port: 9001 }
    {{- end }}
    {{- if eq .Values.serviceType "ClusterIP" }}
    # The node's log and endpoints.json give these ports too. They are never published outside Kubernetes.
    - { name: any-metrics, port: 9002 }
    {{- if and .Values.dashboard (eq (int .Values.nodes) 1) }}
    - { name: identity, port: 5000 }
    {{- end }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kodiak.name" . }}-peers
  labels: {{- include "kodiak.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Prometheus must also find the pods that are not ready.
  publishNotReadyAddresses: true
  selector: {{- include "kodiak.selector" . | nindent 4 }}
  ports:
    - { name: metrics, port: 9002 }
    - { name: cluster, port: 9003 }
    - { name: discovery, port: 9004 }
