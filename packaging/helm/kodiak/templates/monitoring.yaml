{{- $name := include "kodiak.name" . }}
{{- $monitoring := .Values.monitoring | default dict }}
{{- $labels := merge (include "kodiak.labels" . | fromYaml) ($monitoring.labels | default dict) }}
{{- $job := printf "kodiak/%s/%s" .Release.Namespace $name }}
{{- if $monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "kodiak.selector" . | nindent 6 }}
  endpoints:
    # Only the headless Service has a port of this name.
    - port: metrics
      interval: {{ $monitoring.interval | default "30s" }}
      scheme: {{ include "kodiak.scheme" . }}
      {{- with (.Values.tls).existingSecret }}
      {{- $default := dict "serverName" (include "kodiak.host" $) "ca" (dict "secret" (dict "name" . "key" "ca.crt")) }}
      tlsConfig: {{ $monitoring.tlsConfig | default $default | toJson }}
      {{- end }}
      relabelings:
        # The alert rules take each job for one store.
        - { action: replace, targetLabel: job, replacement: {{ $job }} }
        - { action: replace, targetLabel: instance, sourceLabels: [namespace, pod], separator: / }
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  {{- $rules := .Files.Get "alerts.yml" | replace `job="kodiak"` `job=~"kodiak/.+"` }}
  {{- $rules = $rules | replace "systemctl status kodiak" "kubectl describe pod" | replace "/usr/share/doc/kodiak" "docs" }}
  {{- $rules | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if or $monitoring.alerts $monitoring.podAlert }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}-pods
  labels: {{ toJson $labels }}
spec:
  groups:
    - name: kodiak-pods
      rules:
        # A pod without an address is not a target, so it has no `up` for KodiakNodeDown.
        - alert: KodiakPodsMissing
          expr: {{ int .Values.nodes }} - (count(up{job="{{ $job }}"}) or vector(0)) > 0
          for: 5m
          labels: { severity: critical, job: {{ $job }} }
          annotations:
            summary: >-
              Prometheus cannot find {{ "{{ $value }}" }} of the pods of {{ $name }}.
              Run: kubectl -n {{ .Release.Namespace }} describe pods -l app.kubernetes.io/instance={{ .Release.Name }}
{{- end }}
