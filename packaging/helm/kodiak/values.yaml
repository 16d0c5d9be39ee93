# 1, or at least 3 for a cluster. An installation cannot change between the two.
nodes: 1
# Required: a Secret with accessKey and secretKey, and for a cluster also clusterSecret.
existingSecret: ""
# Created at every start if they are missing.
buckets: []
# One node only, and only at its first start.
dashboard: true
# The host name in the dashboard's share links. Default: the Service's.
publicName: ""

image:
  # Required: where you have pushed the image.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullSecrets: []

# The volume of each node.
persistence:
  size: 20Gi
  storageClass: ""

# Kodiak's memory budgets follow the limit. Allow 512Mi, or 256Mi for one node without the dashboard.
resources:
  requests:
    cpu: 250m
    memory: 1Gi
  limits:
    memory: 1Gi

serviceType: ClusterIP
clusterDomain: cluster.local
# Pods that share a machine fail together. Turn this off only for a trial.
onePodPerMachine: true
nodeSelector: {}
tolerations: []
podAnnotations: {}
