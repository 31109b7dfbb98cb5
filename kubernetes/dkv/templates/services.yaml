{{- $name := include "dkv.fullname" . }}
{{- $service := .Values.service }}
{{- $nodes := include "dkv.selectorLabels" (list . "node") -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | quote }}
  labels: {{- include "dkv.labels" (list . "clients") | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $service.type }}
  selector: {{- $nodes | nindent 4 }}
  ports:
    - name: client
      port: {{ $service.port }}
      targetPort: 3000
      {{- if and (ne $service.type "ClusterIP") $service.nodePort }}
      nodePort: {{ $service.nodePort }}
      {{- end }}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {{- include "dkv.labels" (list . "peers") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Pods must find each other before they can become ready.
  selector: {{- $nodes | nindent 4 }}
  ports:
    - {name: peer, port: 2380}
    - {name: client, port: 3000}
    - {name: metrics, port: 9464}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379} # The etcd member list advertises this Service's DNS names.
    {{- end }}
