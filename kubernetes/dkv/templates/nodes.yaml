{{- $labels := include "dkv.labels" (list . "node") -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    dkv/members: "{{ .Values.replicas }}" # The member count, which `kubectl scale` does not change.
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}-peers
  podManagementPolicy: Parallel # Pods must start together, because readiness requires a quorum.
  updateStrategy: {type: {{ .Values.updateStrategy }}}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "dkv.podDefaults" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.spread "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $labels | nindent 18 }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{- $labels | nindent 20 }}
            {{- end }}
      {{- if .Values.restore.until }}
      initContainers:
        - name: restore # kubectl attach -i POD -c restore < FILE
          args: [restore, "-", --if-empty, "--until={{ .Values.restore.until }}"]
          stdin: true
          stdinOnce: true
          {{- include "dkv.nodeContainer" . | nindent 10 }}
      {{- end }}
      containers:
        - name: dkv
          {{- include "dkv.nodeContainer" . | nindent 10 }}
          ports:
            - {name: peer, containerPort: 2380}
            - {name: client, containerPort: 3000}
            - {name: metrics, containerPort: 9464}
            {{- if .Values.etcd.enabled }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
          # /livez does not require a quorum, so a node is not restarted when its peers are down.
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
        - {name: certs, secret: {secretName: {{ .Release.Name }}-certs, defaultMode: 288}} # 0440
        - {name: keys, secret: {secretName: {{ .Release.Name }}-keys, defaultMode: 288}}
        {{- if .Values.etcd.enabled }}
        - name: etcd
          secret:
            secretName: {{ .Values.etcd.secretName | default (printf "%s-etcd" .Release.Name) | quote }}
            defaultMode: 288
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          dkv/founders: "{{ include "dkv.initialMembers" . }}" # Records initialMembers. The key and value are immutable.
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  # Allow one eviction at a time, or none in a two-member cluster. Unlike maxUnavailable,
  # minAvailable stays correct if someone runs `kubectl scale`.
  minAvailable: {{ eq (int .Values.replicas) 2 | ternary 2 (sub .Values.replicas 1) }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
