{{- $name := include "cirrus.name" . -}}
# For clients: leads to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "cirrus.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "cirrus.nodeLabels" . | nindent 4 }}
  ports:
    - { name: grpc, port: 7100, targetPort: grpc, appProtocol: tcp }
    - { name: http, port: 7180, targetPort: http, appProtocol: tcp }
    {{- if .Values.redis.enabled }}
    - { name: redis, port: 6379, targetPort: redis, appProtocol: tcp }
    {{- end }}
    {{- if .Values.memcached.enabled }}
    - { name: memcached, port: 11211, targetPort: memcached, appProtocol: tcp }
    {{- end }}
---
# Gives each pod its name. Nodes must find each other before they can be ready, and while they stop.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "cirrus.nodeLabels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "cirrus.nodeLabels" . | nindent 4 }}
  ports:
    - { name: grpc, port: 7100, targetPort: grpc, appProtocol: tcp }
    - { name: http, port: 7180, targetPort: http, appProtocol: tcp }
