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
    kodiak/template: {{ include "kodiak.templateDigest" . | quote }}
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
  {{- $revision := now | unixEpoch }}
  {{- if eq (int $.Values.nodes) 1 }}
  {{- /* A constant lets `helm rollback` take effect. It must exceed the times that earlier charts have used. */}}
  {{- $revision = 9000000000 }}
  {{- end }}
  store.yaml: |
    revision: {{ dig "revision" $revision . | int64 }}
    {{- with omit . "revision" "end" }}{{ toYaml . | nindent 4 }}{{ end }}
    end: true
{{- end }}
