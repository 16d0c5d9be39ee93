{{- $ingress := .Values.ingress | default dict }}
{{- with compact (list $ingress.host $ingress.dashboardHost) }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "kodiak.name" $ }}
  labels: {{- include "kodiak.labels" $ | nindent 4 }}
  annotations: {{ toJson ($ingress.annotations | default dict) }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- if $ingress.tlsSecret }}
  tls:
    - { secretName: {{ quote $ingress.tlsSecret }}, hosts: {{ toJson . }} }
  {{- end }}
  rules:
    {{- range $port, $host := dict "s3" $ingress.host "dashboard" $ingress.dashboardHost }}
    {{- if $host }}
    - host: {{ quote $host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: { name: {{ include "kodiak.name" $ }}, port: { name: {{ $port }} } }
    {{- end }}
    {{- end }}
{{- end }}
