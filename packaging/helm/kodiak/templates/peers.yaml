{{- if gt (int .Values.nodes) 1 }}
{{- $name := include "kodiak.name" . }}
{{- $peers := list }}
{{- range until (int .Values.nodes) }}
{{- $peers = append $peers (printf "%s-%d=%s-peer-%d.%s" $name . $name . (include "kodiak.domain" $)) }}
# A fixed address for one pod. DNS would cache the pod's own address, or its absence, for 30 s.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peer-{{ . }}
  labels: {{- include "kodiak.labels" $ | nindent 4 }}
spec:
  # Pods must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - { name: cluster, port: 9003 }
    - { name: discovery, port: 9004 }
---
{{- end }}
# This name exists while some pod is ready and not terminating. The preStop hook looks it up.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-ready
  labels: {{- include "kodiak.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "kodiak.selector" . | nindent 4 }}
  ports:
    - { name: s3, port: 9000 }
---
# Outside the pod template, so that adding a node restarts no pod during the backfill.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-peers
  labels: {{- include "kodiak.labels" . | nindent 4 }}
data:
  peers: {{ join "," $peers | quote }}
{{- end }}
