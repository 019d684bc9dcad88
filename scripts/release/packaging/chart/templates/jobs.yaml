{{- $name := include "cirrus.name" . -}}
{{- define "cirrus.setup" -}}
{{- $name := include "cirrus.name" . -}}
{{- $founders := include "cirrus.addresses" (list . (min 3 .Values.replicas)) -}}
{{ include "cirrus.pod" . }}
serviceAccountName: {{ $name }}-setup
restartPolicy: OnFailure
terminationGracePeriodSeconds: 1
containers:
  - name: setup
    {{- include "cirrus.client" . | nindent 4 }}
    args:
      - kubernetes
      - setup
      - {{ $name }}
      - --founders={{ $founders }}
      - --endpoints={{ include "cirrus.seeds" . }}
      {{- if .Values.backup.url }}
      - {{ print "--backup-url=" .Values.backup.url | quote }}
      - {{ print "--backup-every=" .Values.backup.every | quote }}
      - {{ print "--backup-keep=" .Values.backup.keep | quote }}
      {{- end }}
    volumeMounts: [{ name: tmp, mountPath: /tmp }]
volumes: [{ name: tmp, emptyDir: { medium: Memory } }]
{{- end -}}
# This is no hook, since `helm install --wait` would wait for the pods first, and they wait for this Job. It is safe to run it again.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so other settings make another one.
  name: {{ $name }}-setup-{{ include "cirrus.setup" . | sha256sum | trunc 8 }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "cirrus.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels: {{- include "cirrus.labels" . | nindent 8 }}
    spec: {{- include "cirrus.setup" . | nindent 6 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-pre-upgrade
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "cirrus.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "cirrus.labels" . | nindent 8 }}
      annotations:
        cirrus/config: {{ include "cirrus.config" .Values.config | quote }}
    spec:
      {{- include "cirrus.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        - name: pre-upgrade
          {{- include "cirrus.client" . | nindent 10 }}
          args:
            - kubernetes
            - pre-upgrade
            - {{ $name }}
            - --replicas={{ .Values.replicas }}
            - --credentials=/etc/cirrus/admin
            - --endpoints={{ include "cirrus.seeds" . }}
            - --config=/etc/cirrus/config/cirrus.toml
          volumeMounts:
            - { name: admin, mountPath: /etc/cirrus/admin, readOnly: true }
            - { name: config, mountPath: /etc/cirrus/config, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - {{ include "cirrus.configVolume" . }}
        - { name: tmp, emptyDir: {} }
        # Argo CD also runs this hook before the first installation.
        - { name: admin, secret: { secretName: {{ $name }}-admin, optional: true } }
