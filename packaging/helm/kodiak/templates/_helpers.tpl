{{/* `helm upgrade --reuse-values` has no defaults for values that are newer than 0.3.0, so any of those can be nil. */}}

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

{{- define "kodiak.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "kodiak.host" -}}
{{ include "kodiak.name" . }}.{{ include "kodiak.domain" . }}
{{- end -}}

{{- define "kodiak.scheme" -}}
http{{ if (.Values.tls).existingSecret }}s{{ end }}
{{- end -}}

{{- define "kodiak.ingressScheme" -}}
http{{ if (.Values.ingress).tlsSecret }}s{{ end }}
{{- end -}}

{{- define "kodiak.hasDashboard" -}}
{{ if or .Values.clusterDashboard (and .Values.dashboard (eq (int .Values.nodes) 1)) }}true{{ end }}
{{- end -}}

{{/* Takes a pod from `lookup`, which is empty if the pod does not exist. */}}
{{- define "kodiak.isReady" -}}
{{- if not (dig "metadata" "deletionTimestamp" "" .) }}
{{- range dig "status" "conditions" list . }}
{{- if and (eq .type "Ready") (eq .status "True") }}true{{ end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* A quantity in bytes. Kubernetes stores 1024Mi as 1Gi, so the texts cannot be compared. */}}
{{- define "kodiak.bytes" -}}
{{- $units := dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 }}
{{- $units = merge $units (dict "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50) }}
{{- $unit := regexFind "[A-Za-z]*$" . }}
{{- mulf (trimSuffix $unit .) (get $units $unit | default 1) | int64 }}
{{- end -}}
