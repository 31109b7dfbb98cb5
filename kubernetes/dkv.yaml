# Three nodes of dkv, for any namespace: see docs/kubernetes.md. `make kubernetes-yaml` writes this file.
---
# Source: dkv/templates/nodes.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dkv
  labels:
    app.kubernetes.io/name: dkv
    app.kubernetes.io/instance: dkv
    app.kubernetes.io/component: node
spec:
  # All members but one; two members need both. maxUnavailable would follow `kubectl scale`.
  minAvailable: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: dkv
      app.kubernetes.io/instance: dkv
      app.kubernetes.io/component: node

---
# Source: dkv/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: dkv
  labels:
    app.kubernetes.io/name: dkv
    app.kubernetes.io/instance: dkv
    app.kubernetes.io/component: clients
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: dkv
    app.kubernetes.io/instance: dkv
    app.kubernetes.io/component: node
  ports:
    - name: client
      port: 3000
---
# Source: dkv/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: dkv-peers
  labels:
    app.kubernetes.io/name: dkv
    app.kubernetes.io/instance: dkv
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no pod is ready before it has found the others
  selector:
    app.kubernetes.io/name: dkv
    app.kubernetes.io/instance: dkv
    app.kubernetes.io/component: node
  ports:
    - {name: peer, port: 2380}
    - {name: client, port: 3000}
    - {name: metrics, port: 9464}

---
# Source: dkv/templates/admin.yaml
# An idle pod for people: kubectl exec deploy/dkv-admin -- dkvctl status
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dkv-admin
  labels:
    app.kubernetes.io/name: dkv
    app.kubernetes.io/instance: dkv
    app.kubernetes.io/component: admin
spec:
  strategy: {type: Recreate} # the volume of backups serves one host at a time
  selector:
    matchLabels:
      app.kubernetes.io/name: dkv
      app.kubernetes.io/instance: dkv
      app.kubernetes.io/component: admin
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dkv
        app.kubernetes.io/instance: dkv
        app.kubernetes.io/component: admin
    spec:
      containers:
        - name: admin
          command: [sleep, infinity]
          workingDir: /tmp
          image: "dkv:0.5.0.dev0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 10m
              memory: 64Mi
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DKVCTL_CERTS, value: /certs}
            - name: DKVCTL_ENDPOINT
              value: >-
                dkv-0.dkv-peers.$(NAMESPACE).svc:3000
                dkv-1.dkv-peers.$(NAMESPACE).svc:3000
                dkv-2.dkv-peers.$(NAMESPACE).svc:3000
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: certs, mountPath: /certs, readOnly: true}
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service's variables would begin with DKV_, like options
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 1 # process 1 ignores SIGTERM, and a Job that was ended must do no more
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: certs, secret: {secretName: dkv-admin, defaultMode: 288}} # 0440

---
# Source: dkv/templates/nodes.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dkv
  labels:
    app.kubernetes.io/name: dkv
    app.kubernetes.io/instance: dkv
    app.kubernetes.io/component: node
  annotations:
    dkv/members: "3" # `kubectl scale` changes the pods, but not the members
spec:
  replicas: 3
  serviceName: dkv-peers
  podManagementPolicy: Parallel # no pod is ready alone
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels:
      app.kubernetes.io/name: dkv
      app.kubernetes.io/instance: dkv
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dkv
        app.kubernetes.io/instance: dkv
        app.kubernetes.io/component: node
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service's variables would begin with DKV_, like options
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: dkv
                    app.kubernetes.io/instance: dkv
                    app.kubernetes.io/component: node
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: dkv
                    app.kubernetes.io/instance: dkv
                    app.kubernetes.io/component: node
      containers:
        - name: dkv
          image: "dkv:0.5.0.dev0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 256Mi
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DKV_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: DKV_HOST, value: "{name}.dkv-peers.$(NAMESPACE).svc"}
            - {name: DKV_INITIAL_CLUSTER, value: "dkv-0,dkv-1,dkv-2"}
            - {name: DKV_DATA_DIR, value: /data/node}
            - {name: DKV_CERTS, value: /certs}
            - {name: DKV_PEER_KEY_FILE, value: /key/node.key}
            - {name: DKV_METRICS_ADDRESS, value: ":9464"}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: certs, mountPath: /certs, readOnly: true}
            # A pod sees only its own key.
            - {name: keys, mountPath: /key/node.key, subPathExpr: $(DKV_NAME).key, readOnly: true}
          ports:
            - {name: peer, containerPort: 2380}
            - {name: client, containerPort: 3000}
            - {name: metrics, containerPort: 9464}
          # /livez needs no quorum, so Kubernetes never restarts a node for the others' fault.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 3
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: certs, secret: {secretName: dkv-certs, defaultMode: 288}} # 0440
        - {name: keys, secret: {secretName: dkv-keys, defaultMode: 288}}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          dkv/founders: "3" # initialMembers; the key and the value are immutable
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 8Gi}}
