# Default values for the dkv chart. See docs/kubernetes.md.
# Before you install, create the Secrets: dkvctl certs kubernetes | kubectl apply -f -

# Number of members, from 1 to 9. `helm upgrade` adds or removes members to match it.
replicas: 3
# Number of pods that bootstrap the cluster. It cannot be changed after the first install.
# A cluster with one initial member cannot be scaled up.
initialMembers: 3
# When `replicas` changes, how many seconds to wait for a leader, and then again for the members.
# Set Helm's --timeout to more than twice this value.
scaleWaitSeconds: 120

image:
  # Build the image from compose/Dockerfile and push it to your own registry.
  repository: dkv
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of image pull Secrets.
  pullSecrets: []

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

# Resource requests and limits of each dkv node.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

# Pod anti-affinity. With "preferred", members may share a host if no other host is available.
# With "required", a pod stays pending until it gets its own host. Use "required" in production.
spread: preferred
# Update strategy of the StatefulSet: RollingUpdate, or OnDelete to restart the pods manually.
updateStrategy: RollingUpdate
# Annotations for the StatefulSet's pods.
podAnnotations: {}
# Node selector and tolerations for all pods in the chart.
nodeSelector: {}
tolerations: []

# A pod for running admin commands: kubectl exec deploy/dkv-admin -- dkvctl status
admin:
  enabled: true

# Resource requests and limits of the admin pod, the dashboard and the Jobs.
toolResources:
  requests: {cpu: 10m, memory: 64Mi}
  limits: {memory: 512Mi}

# Expose dkv outside Kubernetes. Clients still need to authenticate.
outside:
  enabled: false
  # Service type: NodePort or LoadBalancer.
  type: NodePort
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

# Web dashboard. Generate its Secret with `dkvctl certs kubernetes --client dashboard --role reader`.
dashboard:
  enabled: false
  # Additional host names that the dashboard accepts, such as the name of your Ingress host.
  hosts: []

# Scheduled backups. A CronJob saves them to a volume that the admin pod mounts at /backups.
backup:
  enabled: false
  schedule: "17 * * * *"
  # Number of backups to keep.
  keep: 24
  size: 16Gi
  className: ""

restore:
  # To restore from a backup, set a deadline within the next 24 hours, such as 2030-01-31T12:00:00Z.
  # Until then, each initial member with an empty volume waits for you to send it the backup
  # with `kubectl attach`.
  # While this value is set, the pods never bootstrap an empty cluster.
  until: ""

# Restrict incoming traffic. Only members can connect to the peer port.
# Each list below is used as the `from` field of a NetworkPolicy rule.
networkPolicy:
  enabled: false
  # Sources allowed to connect to the client and etcd ports. Defaults to all pods in this namespace.
  # If outside.enabled is true, all sources are allowed.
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
