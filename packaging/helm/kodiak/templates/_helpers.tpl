{{- define "kodiak.name" -}}
{{- $name := ternary .Release.Name (printf "%s-kodiak" .Release.Name) (contains "kodiak" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,49}$" $name) -}}
{{- fail (printf "%s must start with a letter, and have at most 50 letters, digits and hyphens: choose another release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* A selector is immutable, so Kubernetes refuses a change between one node and a cluster. */}}
{{- define "kodiak.labels" -}}
app.kubernetes.io/name: kodiak
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: {{ ternary "cluster" "node" (gt (int .Values.nodes) 1) }}
{{- end -}}

{{/* Without the component, so that such a refused change leaves the Services working. */}}
{{- define "kodiak.selector" -}}
app.kubernetes.io/name: kodiak
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}
