# Default values for the dkv chart. See docs/kubernetes.md.
# Before you install, create the Secrets: dkvctl certs kubernetes | kubectl apply -f -

# Number of members, from 1 to 9. The chart adds or removes members to match it.
replicas: 3
# Number of pods that bootstrap the cluster. It cannot be changed after the first install.
# A cluster with one initial member cannot be scaled up.
initialMembers: 3
# When `replicas` changes, how many seconds Helm waits for a leader, and then again for the members.
# Set Helm's --timeout to more than twice this value.
scaleWaitSeconds: 120
# How long a node may take to stop. In a scale-down, this includes waiting to be removed as a member.
terminationGracePeriodSeconds: 120

# Objects are named RELEASE, RELEASE-nameOverride or fullnameOverride. Pass the same name to
# `dkvctl certs kubernetes`. These values cannot be changed after the first install.
nameOverride: ""
fullnameOverride: ""

image:
  # Build the image from compose/Dockerfile and push it to your own registry.
  repository: dkv
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
# For example [{name: registry-login}].
imagePullSecrets: []

# Values shared with a parent chart. dkv reads `imagePullSecrets`, and `imageRegistry` unless
# image.repository includes a registry.
global: {}

# Service account of all pods.
serviceAccount:
  create: true
  # Defaults to the release's full name, or to "default" if `create` is false.
  name: ""
  # A cloud role set here reaches every pod. For the backup bucket, use backup.serviceAccountName.
  annotations: {}
  # Mount its API token at the standard path. dkv does not need this.
  automount: false

rbac:
  # Let the service account read dkv's StatefulSet. Scaling down safely needs this permission,
  # unless you use `helm upgrade`.
  create: true

# Security contexts of all pods and containers, merged into the settings that the `restricted`
# Pod Security Standard requires. Any ids work. On OpenShift, these default ids are left out.
# If another platform assigns ids, set them to null. It must then assign an fsGroup too.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
securityContext: {}

# Highest feature level (similar to etcd's cluster version) to enable, or 0 for no limit.
# Set it to the current level during an upgrade, so that `helm rollback` remains possible.
featureLevelMax: 0
# Additional node options as environment variables, for example {DKV_QUOTA: 3GiB}. See `dkv --help`.
env: {}

# Data volume of each dkv node. These values cannot be changed after the first install.
storage:
  size: 8Gi
  # Leave empty to use the default StorageClass.
  className: ""

# Resource requests and limits of each dkv node. The memory limit and storage.size suit the default
# quota of 768MiB. Raise both if you raise env.DKV_QUOTA (see docs/operations/tuning.md).
# Half of the memory limit is for the process that serves the etcd API, if that is enabled.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 2Gi}

# Pod anti-affinity. With "preferred", members may share a host if no other host is available.
# With "required", a pod stays pending until it gets its own host. Use "required" in production.
spread: preferred
# Affinity of the nodes. A podAntiAffinity replaces the one that `spread` generates.
affinity: {}
# Topology spread constraints of the nodes. The labelSelector defaults to this release's nodes.
topologySpreadConstraints: []
# Update strategy of the StatefulSet: RollingUpdate, or OnDelete to restart the pods manually.
updateStrategy: RollingUpdate
# Annotations for the StatefulSet's pods.
podAnnotations: {}
# Labels, priority class, node selector and tolerations for all pods in the chart.
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []

# Overrides for the nodes' probes of /livez and /readyz, for example {failureThreshold: 10}.
startupProbe: {}
livenessProbe: {}
readinessProbe: {}

# Additional volumes for the nodes and the backup agent.
volumes: []
volumeMounts: []

# A pod for running admin commands: kubectl exec deploy/dkv-admin -- dkvctl status
admin:
  enabled: true

# Resource requests and limits of the admin pod, the membership pod, the dashboard and the hooks.
toolResources:
  requests: {cpu: 10m, memory: 64Mi}
  limits: {memory: 512Mi}

# The Service for clients.
service:
  # NodePort and LoadBalancer expose dkv outside Kubernetes. Clients still need to authenticate.
  type: ClusterIP
  port: 3000
  # Leave unset to let Kubernetes choose a port.
  nodePort: null
  annotations: {}

# Serve the etcd API on port 2379, with TLS and authentication.
etcd:
  enabled: false
  # Name of a Secret with tls.crt and tls.key, for example from cert-manager.
  # Defaults to RELEASE-etcd, which `dkvctl certs kubernetes --etcd` generates.
  secretName: ""
  # Accept client certificates signed by the Secret's ca.crt. If false, users need passwords.
  clientCertificates: true
  # Refuse clients without such a certificate, like etcd's --client-cert-auth.
  clientCertAuth: false
  # Treat every certificate as this user until `etcdctl auth enable`. Requires clientCertAuth.
  sharedUser: ""
  # Memory for etcd clients, of which one response may take half. Raise resources.limits with it.
  # At least 128MiB. The unit is MiB or GiB, not Kubernetes' Mi or Gi.
  memoryMax: 512MiB

# Web dashboard. Generate its Secret with `dkvctl certs kubernetes --client dashboard --role reader`.
dashboard:
  enabled: false
  # Additional host names that the dashboard accepts. Those in ingress.hosts are added for you.
  hosts: []

# An Ingress for the dashboard.
ingress:
  enabled: false
  className: ""
  annotations: {}
  # For example [{host: dkv.example.com, paths: [{path: /, pathType: Prefix}]}]. `paths` is optional.
  hosts: []
  # For example [{secretName: dkv-tls, hosts: [dkv.example.com]}].
  tls: []

# Continuous backup. Set `url` to back up to a bucket, or `enabled` to back up to a volume.
backup:
  # For example s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH.
  url: ""
  # Public keys from `dkvctl backup keygen`. A bucket needs at least one, or noEncryption.
  recipients: []
  noEncryption: false
  # Name of a Secret with environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  credentialsSecret: ""
  # An existing service account for the agent alone, for workload identity.
  serviceAccountName: ""
  # Additional variables for the agent and for restores, such as AWS_REGION or AWS_ENDPOINT_URL.
  env: {}
  # How often to upload changes. Defaults to 5s.
  interval: ""
  # How often to take a base snapshot. Defaults to 6h.
  snapshotInterval: ""
  # How far back you can restore. Defaults to 7d.
  retention: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
  # Create a volume that the admin pod mounts at /backups. The agent uses it unless `url` is set.
  enabled: false
  size: 16Gi
  className: ""

restore:
  # To restore from a backup, set a deadline within the next 24 hours, such as 2030-01-31T12:00:00Z.
  # Until then, the first pod restores the backup if its volume is empty and no pod has a cluster.
  # Clear these values afterwards. Even then, the pods never bootstrap an empty cluster.
  until: ""
  # The backup's URL. Without it, the first pod waits for you to send a file with `kubectl attach`.
  url: ""
  # Name of a Secret whose `identity` entry is the private key from `dkvctl backup keygen`.
  identitySecret: ""
  # Needs read access to `url` and to backup.url. Defaults to backup.credentialsSecret.
  credentialsSecret: ""
  # The point to restore, as an RFC 3339 time or a revision. Defaults to the newest state.
  toTime: ""
  toRevision: ""
  # Required if `dkvctl backup list` shows several timelines.
  timeline: ""
  # A restore fails if `url` or backup.url has a timeline with newer writes. To discard them, name it here.
  supersede: ""
  # Keep the revision of a file that was saved after the last write, as in a planned migration.
  keepRevision: false
  # To discard the backup's users, roles and revocations after a key was stolen, name a Secret whose
  # `revoked` entry is that file of the CA directory. Only the revocations in it are kept.
  resetAccessSecret: ""

# Restrict incoming traffic. Only members can connect to the peer port.
# Each list below is used as the `from` field of a NetworkPolicy rule.
networkPolicy:
  enabled: false
  # Sources allowed to connect to the client and etcd ports. Defaults to all pods in this namespace.
  # Unless service.type is ClusterIP, all sources are allowed.
  clients: [{podSelector: {}}]
  # Sources allowed to scrape metrics. Defaults to all namespaces.
  monitors: [{namespaceSelector: {}}]
  # Sources allowed to connect to the dashboard, such as your Ingress controller.
  # By default, the dashboard is reachable only through `kubectl port-forward`.
  dashboard: []

# Create a ServiceMonitor and alerting rules for the Prometheus Operator.
monitoring:
  enabled: false
  # Labels that your Prometheus uses to select these resources.
  labels: {}
  # URL of your hosted copy of docs/operations/runbooks.md. Each alert links to its section there.
  runbookUrl: ""
