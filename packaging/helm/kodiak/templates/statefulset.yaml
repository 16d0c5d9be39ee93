{{- $name := include "kodiak.name" . }}
{{- $nodes := int .Values.nodes }}
{{- $domain := printf "%s.svc.%s" .Release.Namespace .Values.clusterDomain }}
{{- if eq $nodes 2 }}
{{- fail "nodes must be 1, or at least 3: two nodes have no quorum once one fails" }}
{{- end }}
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
  minReadySeconds: {{ ternary 10 0 (gt $nodes 1) }}
  selector:
    matchLabels: {{- include "kodiak.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "kodiak.labels" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # After SIGTERM a member serves for 5 s while it leaves the Service, and then finishes its requests.
      terminationGracePeriodSeconds: 60
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if .Values.onePodPerMachine }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "kodiak.selector" . | nindent 18 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: kodiak
          image: "{{ required "set image.repository to where you have pushed the image" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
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
          env:
            - { name: KODIAK_ACCESS_KEY_FILE, value: /secret/accessKey }
            - { name: KODIAK_SECRET_KEY_FILE, value: /secret/secretKey }
            - { name: KODIAK_BUCKETS, value: {{ join "," .Values.buckets | quote }} }
            - { name: KODIAK_NAME, value: {{ .Values.publicName | default (printf "%s.%s" $name $domain) | quote }} }
            {{- if gt $nodes 1 }}
            - { name: KODIAK_CLUSTER_SECRET_FILE, value: /secret/clusterSecret }
            - { name: PEERS, valueFrom: { configMapKeyRef: { name: {{ $name }}-peers, key: peers } } }
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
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
          readinessProbe:
            exec: { command: [kodiak, health] }
            periodSeconds: 5
            timeoutSeconds: 10
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: secret, mountPath: /secret, readOnly: true }
      volumes:
        - { name: tmp, emptyDir: {} }
        - name: secret
          secret:
            secretName: {{ required "set existingSecret to a Secret with accessKey, secretKey and clusterSecret" .Values.existingSecret | quote }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.persistence.size }}
