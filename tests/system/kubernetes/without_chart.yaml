# A three-node cluster deployed without the Helm chart. These options must keep working.
# The test creates the Secret dkv-nodes and substitutes the image name.
apiVersion: v1
kind: Service
metadata: {name: dkv-peers}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no pod is ready before it has found the others
  selector: {app: dkv}
  ports: [{name: peer, port: 2380}, {name: client, port: 3000}]
---
apiVersion: v1
kind: Service
metadata: {name: dkv}
spec:
  type: NodePort
  selector: {app: dkv}
  ports: [{name: client, port: 3000}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: dkv}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: dkv}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: dkv}
spec:
  serviceName: dkv-peers
  replicas: 3
  podManagementPolicy: Parallel # the first start needs all members
  selector: {matchLabels: {app: dkv}}
  template:
    metadata: {labels: {app: dkv}}
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: dkv
          image: IMAGE
          env:
            - {name: DKV_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: dkv-peers.$(NAMESPACE).svc} # so that clients in other namespaces find the members
            - {name: DKV_DATA_DIR, value: /data/node}
            - {name: DKV_INITIAL_CLUSTER, value: "dkv-0=dkv-0.$(DOMAIN):2380,dkv-1=dkv-1.$(DOMAIN):2380,dkv-2=dkv-2.$(DOMAIN):2380"}
            - {name: DKV_ADVERTISE_NODES, value: "dkv-0=dkv-0.$(DOMAIN):3000,dkv-1=dkv-1.$(DOMAIN):3000,dkv-2=dkv-2.$(DOMAIN):3000"}
            - {name: DKV_PEER_CERT_FILE, value: /certs/$(DKV_NAME).cert}
            - {name: DKV_PEER_KEY_FILE, value: /certs/$(DKV_NAME).key}
            - {name: DKV_PEER_TRUSTED_CA_FILE, value: /certs/trust}
            - {name: DKV_CERT_FILE, value: /certs/server.cert}
            - {name: DKV_KEY_FILE, value: /certs/server.key}
            - {name: DKV_TRUSTED_CA_FILE, value: /certs/trust}
            - {name: DKV_METRICS_ADDRESS, value: ":9464"}
          readinessProbe: {httpGet: {path: /readyz, port: 9464}, timeoutSeconds: 3, periodSeconds: 2}
          livenessProbe: {httpGet: {path: /livez, port: 9464}, timeoutSeconds: 3, failureThreshold: 6}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: certs, mountPath: /certs}
      volumes:
        - {name: certs, secret: {secretName: dkv-nodes, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
