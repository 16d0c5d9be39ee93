{{- if gt (int .Values.nodes) 1 }}
{{- $name := include "kodiak.name" . }}
{{- $peers := list }}
{{- range until (int .Values.nodes) }}
{{- $peers = append $peers (printf "%s-%d=%s-%d.%s-peers.%s.svc.%s" $name . $name . $name $.Release.Namespace $.Values.clusterDomain) }}
{{- end }}
# Outside the pod template, so that adding a node restarts no pod during the backfill.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-peers
  labels: {{- include "kodiak.labels" . | nindent 4 }}
data:
  peers: {{ join "," $peers | quote }}
{{- end }}
