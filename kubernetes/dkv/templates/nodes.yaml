{{- $name := include "dkv.fullname" . }}
{{- $replicas := .Values.replicas | int }}
{{- $restore := .Values.restore }}
{{- $mountsIdentity := and $restore.until $restore.identitySecret }}
{{- $selector := include "dkv.selectorLabels" (list . "node") }}
{{- $labels := include "dkv.labels" (list . "node") -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    dkv/members: "{{ $replicas }}" # The member count, which `kubectl scale` does not change.
spec:
  replicas: {{ $replicas }}
  serviceName: {{ $name }}-peers
  podManagementPolicy: Parallel # Pods must start together, because readiness requires a quorum.
  updateStrategy: {type: {{ .Values.updateStrategy }}}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dkv.podLabels" (list . "node") | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "dkv.podDefaults" . | nindent 6 }}
      serviceAccountName: {{ include "dkv.serviceAccountName" . | quote }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | default 120 | int }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        - {{ set (deepCopy .) "labelSelector" (.labelSelector | default (dict "matchLabels" (fromYaml $selector))) | toJson }}
        {{- end }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        podAntiAffinity:
          {{- if eq .Values.spread "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $selector | nindent 18 }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{- $selector | nindent 20 }}
            {{- end }}
        {{- end }}
      {{- if $restore.until }}
      initContainers:
        - name: restore # Exits at once in all pods but the first.
          args:
            - restore
            - {{ $restore.url | default "-" | quote }}
            - --if-empty
            - --until={{ $restore.until }}
            - --probe={{ $name }}-peers.$(NAMESPACE).svc:3000
            {{- if $mountsIdentity }}
            - --identity=/identity/identity
            {{- end }}
            {{- range $option, $value := dict "to-time" $restore.toTime "to-revision" (int64 $restore.toRevision) "timeline" $restore.timeline "supersede" $restore.supersede }}
            {{- if $value }}
            - --{{ $option }}={{ $value }}
            {{- end }}
            {{- end }}
            {{- if $restore.resetAccessSecret }}
            - --reset-access
            - --revocations=/revocations/revoked
            - --yes
            {{- end }}
            {{- if $restore.keepRevision }}
            - --keep-revision
            {{- end }}
          {{- if not $restore.url }}
          stdin: true # kubectl attach -i {{ $name }}-0 -c restore < FILE
          stdinOnce: true
          {{- end }}
          {{- with $restore.credentialsSecret | default .Values.backup.credentialsSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          {{- /* The restore refuses to discard newer writes that it finds at DKV_BACKUP_URL. */}}
          {{- $env := merge (dict "DKV_BACKUP_URL" .Values.backup.url) (.Values.backup.env | default dict) }}
          {{- include "dkv.nodeContainer" (list . $env) | nindent 10 }}
            {{- if $mountsIdentity }}
            - {name: identity, mountPath: /identity, readOnly: true}
            {{- end }}
            {{- if $restore.resetAccessSecret }}
            - {name: revocations, mountPath: /revocations, readOnly: true}
            {{- end }}
      {{- end }}
      containers:
        - name: dkv
          envFrom: [{configMapRef: {name: {{ $name }}-restore-guard, optional: {{ not $restore.until }}}}]
          {{- include "dkv.nodeContainer" (list . dict) | nindent 10 }}
            - {name: kubernetes-api, mountPath: /kubernetes-api, readOnly: true}
          lifecycle:
            preStop: # In a scale-down, keep voting until this member has been removed.
              exec: {command: [python3, -m, dkv_cli.node.pre_stop]}
          ports:
            - {name: peer, containerPort: 2380}
            - {name: client, containerPort: 3000}
            - {name: metrics, containerPort: 9464}
            {{- if .Values.etcd.enabled }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
          # /livez does not require a quorum, so a node is not restarted when its peers are down.
          {{- $startup := dict "periodSeconds" 1 "timeoutSeconds" 5 "failureThreshold" 600 }}
          {{- $liveness := dict "periodSeconds" 10 "timeoutSeconds" 5 "failureThreshold" 6 "terminationGracePeriodSeconds" 30 }}
          {{- $readiness := dict "periodSeconds" 2 "timeoutSeconds" 3 "failureThreshold" 3 }}
          startupProbe: {{- include "dkv.probe" (list .Values.startupProbe "/livez" $startup) | nindent 12 }}
          livenessProbe: {{- include "dkv.probe" (list .Values.livenessProbe "/livez" $liveness) | nindent 12 }}
          readinessProbe: {{- include "dkv.probe" (list .Values.readinessProbe "/readyz" $readiness) | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: kubernetes-api # Credentials for the preStop hook.
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        - {name: certs, secret: {secretName: {{ $name }}-certs, defaultMode: 288}} # 0440
        - {name: keys, secret: {secretName: {{ $name }}-keys, defaultMode: 288}}
        {{- if .Values.etcd.enabled }}
        - name: etcd
          secret:
            secretName: {{ .Values.etcd.secretName | default (printf "%s-etcd" $name) | quote }}
            defaultMode: 288
        {{- end }}
        {{- if $mountsIdentity }}
        # Optional, so that pods with data can still start after the Secret has been deleted.
        - {name: identity, secret: {secretName: {{ quote $restore.identitySecret }}, defaultMode: 288, optional: true}}
        {{- end }}
        {{- with $restore.resetAccessSecret }}
        - {name: revocations, secret: {secretName: {{ quote . }}, defaultMode: 288, optional: true}}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          dkv/initial-members: "{{ .Values.initialMembers }}" # The key and value are immutable.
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
  name: {{ $name | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  # Allow one eviction at a time, or none in a two-member cluster. Unlike maxUnavailable,
  # minAvailable stays correct if someone runs `kubectl scale`.
  minAvailable: {{ eq $replicas 2 | ternary 2 (sub $replicas 1) }}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
