{{- $name := include "kodiak.name" . }}
{{- $nodes := int .Values.nodes }}
{{- $disks := int (.Values.persistence.disks | default 1) }}
{{- $otherDisks := untilStep 2 (add1 $disks | int) 1 }}
{{- $devices := .Values.persistence.devices | default dict }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $pause := ternary 10 0 (gt $nodes 1) }}
{{- if and $pause $installed (not (dig "spec" "template" "metadata" "annotations" "kodiak/checksum" "" $installed)) }}
{{- /* Pods of 0.3.0 reach a restarted peer only once DNS has forgotten its old address. */}}
{{- $pause = 45 }}
{{- end }}
{{- $pause = .Values.minReadySeconds | default $pause }}
{{- $grace := .Values.terminationGracePeriodSeconds | default 60 | int }}
{{- $quorumWait := ternary 31536000 .Values.quorumWaitSeconds (kindIs "invalid" .Values.quorumWaitSeconds) | int }}
{{- $waits := and (gt $nodes 1) (gt $quorumWait 0) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kodiak.labels" . | nindent 4 }}
spec:
  replicas: {{ $nodes }}
  serviceName: {{ $name }}-peers
  # No pod of a cluster becomes ready alone.
  podManagementPolicy: Parallel
  minReadySeconds: {{ $pause }}
  selector:
    matchLabels: {{- include "kodiak.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "kodiak.labels" . | nindent 8 }}
        kodiak/one-per-machine: {{ quote .Values.onePodPerMachine }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        kodiak/checksum: {{ include "kodiak.checksum" . | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- if .Values.zones }}
      serviceAccountName: {{ $name }}
      {{- end }}
      automountServiceAccountToken: {{ not (empty .Values.zones) }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ ternary (add $quorumWait $grace) $grace $waits }}
      {{- if $waits }}
      # The preStop hook could not kill process 1.
      shareProcessNamespace: true
      {{- end }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      {{- include "kodiak.scheduling" . | nindent 6 }}
      securityContext: {{ include "kodiak.podSecurityContext" . }}
      containers:
        - name: kodiak
          image: "{{ required "set image.repository to where you have pushed the image" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          {{- if .Values.maintenance }}
          command: [sh, -c, "trap exit TERM; sleep 2147483647 & wait"]
          {{- end }}
          args:
            {{- if eq $nodes 1 }}
            - up
            - --services={{ ternary "dashboard" "none" .Values.dashboard }}
            {{- else }}
            - cluster
            - start
            - --node=$(POD_NAME)
            - --address=$(POD_IP)
            - --listen=0.0.0.0:9000
            - --metrics=0.0.0.0:9002
            - --peer=$(PEERS)
            {{- end }}
            {{- with .Values.erasure }}
            - --erasure={{ . }}
            {{- end }}
            {{- if or $otherDisks (dig "d1" "class" "" $devices) }}
            - --device=/data/d1
            {{- end }}
            {{- range $otherDisks }}
            - --device=/disks/d{{ . }}/device
            {{- end }}
            {{- range $device, $own := $devices }}
            {{- with $own.class }}
            - --class={{ eq $device "d1" | ternary "/data" "/disks" }}/{{ $device }}={{ . }}
            {{- end }}
            {{- end }}
            {{- with .Values.zones }}
            - --kubernetes-node=$(NODE_NAME)
            - --kubernetes-zones={{ join "," . }}
            {{- end }}
          {{- with .Values.extraEnvFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          env:
            - { name: KODIAK_ACCESS_KEY_FILE, value: /secret/accessKey }
            - { name: KODIAK_SECRET_KEY_FILE, value: /secret/secretKey }
            - { name: KODIAK_BUCKETS, value: {{ join "," .Values.buckets | quote }} }
            - { name: KODIAK_NAME, value: {{ .Values.publicName | default (include "kodiak.host" .) | quote }} }
            {{- if gt $nodes 1 }}
            - { name: KODIAK_CLUSTER_SECRET_FILE, value: /secret/clusterSecret }
            - { name: PEERS, valueFrom: { configMapKeyRef: { name: {{ $name }}-peers, key: peers } } }
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            {{- end }}
            {{- if .Values.zones }}
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            {{- end }}
            {{- include "kodiak.settingsEnv" . | nindent 12 }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- if $waits }}
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - {{ .Files.Get "pre-stop.sh" | toJson }}
                  - pre-stop
                  - {{ $name }}-ready.{{ include "kodiak.domain" . }}
                  - {{ quote $quorumWait }}
                  - {{ sub $grace 5 | quote }}
          {{- else if gt $nodes 1 }}
          # Time to leave the Service. After SIGTERM the node serves for 5 s more, and tells clients to reconnect.
          lifecycle:
            preStop:
              exec: { command: [sleep, "5"] }
          {{- end }}
          ports:
            - { name: s3, containerPort: 9000 }
            - { name: metrics, containerPort: 9002 }
          # A start can wait for peers, or rebuild an index, for hours.
          startupProbe:
            exec: { command: [kodiak, health, --live] }
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 43200
          livenessProbe:
            exec: { command: [kodiak, health, --live] }
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
            {{- if $waits }}
            terminationGracePeriodSeconds: {{ $grace }}
            {{- end }}
          readinessProbe:
            exec: { command: [kodiak, health] }
            {{- if and (gt $nodes 1) (semverCompare "<1.34.0-0" .Capabilities.KubeVersion.Version) }}
            # These versions ignore minReadySeconds in a rollout of parallel pods.
            initialDelaySeconds: {{ $pause }}
            {{- end }}
            periodSeconds: 5
            timeoutSeconds: 10
          resources: {{ toJson .Values.resources }}
          securityContext: {{ include "kodiak.securityContext" . }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: settings, mountPath: /etc/kodiak/conf.d, readOnly: true }
            {{- if .Values.store }}
            - { name: store, mountPath: /etc/kodiak/apply, readOnly: true }
            {{- end }}
            {{- if (.Values.tls).existingSecret }}
            - { name: tls, mountPath: /etc/kodiak/tls, readOnly: true }
            {{- end }}
            {{- range $otherDisks }}
            - { name: d{{ . }}, mountPath: /disks/d{{ . }} }
            {{- end }}
            {{- range $index, $secret := .Values.secrets }}
            - { name: secret-{{ $index }}, mountPath: /secrets/{{ $secret }}, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        - name: secret
          secret:
            secretName: {{ required "set existingSecret to a Secret with accessKey, secretKey and clusterSecret" .Values.existingSecret | quote }}
        - name: settings
          projected:
            sources:
              - configMap: { name: {{ $name }}-settings }
              {{- with .Values.settingsSecret }}
              - secret: { name: {{ quote . }} }
              {{- end }}
        {{- if .Values.store }}
        - { name: store, configMap: { name: {{ $name }}-store } }
        {{- end }}
        {{- with (.Values.tls).existingSecret }}
        - { name: tls, secret: { secretName: {{ quote . }} } }
        {{- end }}
        {{- range $index, $secret := .Values.secrets }}
        # Optional, so that one application's missing Secret cannot stop the store.
        - { name: secret-{{ $index }}, secret: { secretName: {{ quote $secret }}, optional: true } }
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    {{- range prepend $otherDisks 1 }}
    - metadata:
        name: {{ eq . 1 | ternary "data" (print "d" .) }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with dig (print "d" .) "storageClass" $.Values.persistence.storageClass $devices }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ dig (print "d" .) "size" $.Values.persistence.size $devices | quote }}
    {{- end }}
