{{/* Changes with everything that a pod reads only at its start. */}}
{{- define "kodiak.checksum" -}}
{{- $settings := .Values.settings | default dict }}
{{- $proxy := omit ($settings.proxy | default dict) "remote" "issuer" "webhook" "rate_limit" }}
{{- $log := omit ($settings.log | default dict) "level" }}
{{- list (omit $settings "proxy" "log") $proxy $log (.Values.store | default dict) | toJson | sha256sum }}
{{- end -}}

{{/* Changes with everything that starts a rollout. */}}
{{- define "kodiak.templateDigest" -}}
{{ (include (print .Template.BasePath "/statefulset.yaml") . | fromYaml).spec.template | toJson | sha256sum }}
{{- end -}}

{{/* Variables change together with the pod's mounts. The ConfigMap would also reach the pods that a rollout has not. */}}
{{- define "kodiak.settingsEnv" -}}
{{- $settings := .Values.settings | default dict }}
{{- $scheme := include "kodiak.ingressScheme" . -}}
- { name: KODIAK_CONFIG_DIRS, value: /etc/kodiak/conf.d }
- { name: KODIAK__ADMIN_KEY__OVERLAP, value: {{ .Values.keyOverlap | default "1h" | quote }} }
{{- if .Values.store }}
- { name: KODIAK_APPLY, value: /etc/kodiak/apply/store.yaml }
{{- end }}
{{- if .Values.clusterDashboard }}
- { name: KODIAK__DASHBOARD__LISTEN, value: "0.0.0.0:9001" }
{{- end }}
{{- if (.Values.tls).existingSecret }}
- { name: KODIAK__TLS__CERTIFICATE, value: /etc/kodiak/tls/tls.crt }
- { name: KODIAK__TLS__KEY, value: /etc/kodiak/tls/tls.key }
{{- end }}
{{- if and (.Values.ingress).host (not ($settings.proxy).public_url) }}
- { name: KODIAK__PROXY__PUBLIC_URL, value: "{{ $scheme }}://{{ .Values.ingress.host }}" }
{{- end }}
{{- if and (.Values.ingress).dashboardHost (not ($settings.dashboard).public_url) }}
- { name: KODIAK__DASHBOARD__PUBLIC_URL, value: "{{ $scheme }}://{{ .Values.ingress.dashboardHost }}" }
{{- end }}
{{- end -}}

{{- define "kodiak.scheduling" -}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $pods := include "kodiak.selector" . | fromYaml }}
{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- $spread := .Values.topologySpreadConstraints | default list }}

{{- if .Values.onePodPerMachine }}
{{- /* Without this label, an old pod would keep out the new ones after the rule has been turned off. */}}
{{- $selector := dict "matchLabels" (merge (dict "kodiak/one-per-machine" "true") $pods) }}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
{{- $rules := append (dig "podAntiAffinity" $required list $affinity) $rule }}
{{- $affinity = mergeOverwrite $affinity (dict "podAntiAffinity" (dict $required $rules)) }}
{{- end }}

{{- with .Values.zones }}
{{- $key := "topology.kubernetes.io/zone" }}
{{- $inZones := dict "key" $key "operator" "In" "values" . }}
{{- /* A node may match any one term, so each of them needs the condition. */}}
{{- $terms := dig "nodeAffinity" $required "nodeSelectorTerms" (list dict) $affinity }}
{{- range $terms }}
{{- $_ := set . "matchExpressions" (append (.matchExpressions | default list) $inZones) }}
{{- end }}
{{- $affinity = mergeOverwrite $affinity (dict "nodeAffinity" (dict $required (dict "nodeSelectorTerms" $terms))) }}
{{- $rule := dict "topologyKey" $key "maxSkew" 1 "whenUnsatisfiable" "DoNotSchedule" }}
{{- $spread = append $spread (set $rule "labelSelector" (dict "matchLabels" $pods)) }}
{{- end -}}

nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
affinity: {{ toJson $affinity }}
topologySpreadConstraints: {{ toJson $spread }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end -}}

{{- define "kodiak.podSecurityContext" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" }}
{{- $_ := set $context "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not .Values.openShift }}
{{- $context = merge $context (dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001) }}
{{- end }}
{{- mergeOverwrite $context (.Values.podSecurityContext | default dict) | toJson }}
{{- end -}}

{{- define "kodiak.securityContext" -}}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true }}
{{- $_ := set $context "capabilities" (dict "drop" (list "ALL")) }}
{{- mergeOverwrite $context (.Values.securityContext | default dict) | toJson }}
{{- end -}}
