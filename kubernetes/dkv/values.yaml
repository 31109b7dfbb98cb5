# docs/kubernetes.md explains the chart. The Secrets come from `dkvctl certs kubernetes`.

# The number of members, from 1 to 9. `helm upgrade` adds and removes members to match it.
replicas: 3
# How many of the first pods bootstrap the cluster. This never changes after the first install.
# A cluster with one initial member cannot grow.
initialMembers: 3
# How long scaling waits for a leader, and then for the members. Keep Helm's --timeout above twice this.
scaleWaitSeconds: 120

image:
  repository: dkv # build it from compose/Dockerfile, and push it where your cluster can pull it
  tag: "" # the default is the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: [] # names of Secrets

# Hold the feature level at this number during an upgrade, so that `helm rollback` works. 0 lets it rise.
featureLevelMax: 0
# More options of the nodes, for example {DKV_QUOTA: 6GiB}. `dkv --help` lists them.
env: {}

storage: # per node; Kubernetes refuses to change these after the first install
  size: 8Gi
  className: "" # the default is the cluster's default class

resources: # per node
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

# preferred: nodes share a host only if they must. required: a node rather waits for its own host.
spread: preferred
# With OnDelete, a pod gets a new template only when you delete it.
updateStrategy: RollingUpdate
podAnnotations: {} # of the nodes
nodeSelector: {} # of all pods
tolerations: [] # of all pods

admin: # an idle pod with the admin's certificate: kubectl exec deploy/dkv-admin -- dkvctl status
  enabled: true

toolResources: # of the admin's pod, the dashboard and the Jobs
  requests: {cpu: 10m, memory: 64Mi}
  limits: {memory: 512Mi}

outside: # clients outside Kubernetes; they need a certificate like all others
  enabled: false
  type: NodePort # or LoadBalancer
  nodePort: null # the default is a free port
  annotations: {}

etcd: # etcd's API on port 2379 of the Services, with TLS and users
  enabled: false
  # A Secret with tls.crt and tls.key, such as cert-manager's. The default is RELEASE-etcd, which
  # `dkvctl certs kubernetes --etcd` prints.
  secretName: ""
  # Whether a certificate that the Secret's ca.crt has signed names a user. Otherwise users need passwords.
  clientCertificates: true

dashboard: # needs the Secret of `dkvctl certs kubernetes --client dashboard --role reader`
  enabled: false
  hosts: [] # names under which an Ingress serves it

backup: # a CronJob saves to a volume, which the admin's pod shows in /backups
  enabled: false
  schedule: "17 * * * *"
  keep: 24
  size: 16Gi
  className: ""

restore:
  # Until this time, such as 2030-01-31T12:00:00Z and at most a day ahead, each initial member with
  # an empty volume waits for a backup on stdin. While this is set, no empty cluster is bootstrapped.
  until: ""

networkPolicy: # only members reach the peer port; each list is a NetworkPolicy's `from`
  enabled: false
  clients: [{podSelector: {}}] # this namespace; with outside.enabled, everybody. Also for the etcd port
  monitors: [{namespaceSelector: {}}] # all namespaces
  dashboard: [] # nobody, except through `kubectl port-forward`; name your Ingress controller here

monitoring: # a ServiceMonitor and the alerts, for the Prometheus Operator
  enabled: false
  labels: {} # those by which your Prometheus selects them
