apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kodiak.name" . }}-settings
  labels: {{- include "kodiak.labels" . | nindent 4 }}
  # For checks.yaml. They are not on the StatefulSet, which is deleted to grow the volumes.
  annotations:
    kodiak/erasure: {{ .Values.erasure | default "" | quote }}
    kodiak/zones: {{ join "," .Values.zones | quote }}
    kodiak/nodes: {{ quote .Values.nodes }}
data:
  50-values.toml: {{ .Values.settings | default dict | toToml | toJson }}
  {{- range $file, $content := .Values.files }}
  {{ quote $file }}: {{ toJson $content }}
  {{- end }}
{{- with .Values.store }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kodiak.name" $ }}-store
  labels: {{- include "kodiak.labels" $ | nindent 4 }}
data:
  {{- /* Not Helm's revision, which starts again at 1 when the chart is installed on kept volumes. */}}
  store.yaml: |
    revision: {{ dig "revision" (now | unixEpoch) . | int64 }}
    {{- with omit . "revision" "end" }}{{ toYaml . | nindent 4 }}{{ end }}
    end: true
{{- end }}
