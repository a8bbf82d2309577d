{{- if .Values.backup.enabled }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-backups
  annotations: { helm.sh/resource-policy: keep }
spec:
  accessModes: [ReadWriteMany]
  {{- with .Values.backup.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests: { storage: {{ .Values.backup.storage.size }} }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: {{ include "roster.labels" (list . "backup") }}
          {{- with .Values.backup.podAnnotations }}
          annotations: {{ toJson . }}
          {{- end }}
        spec:
          restartPolicy: Never
          {{- include "roster.pod" . | nindent 10 }}
          containers:
            - name: backup
              {{- include "roster.container" . | nindent 14 }}
              args: ["backup", "/backups", "--keep", {{ quote .Values.backup.keep }}]
              env:
                {{- include "roster.client" . | nindent 16 }}
              resources:
                requests: { cpu: 100m, memory: 64Mi }
                limits: { memory: 256Mi }
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: credentials, mountPath: /etc/roster/credentials, readOnly: true }
          volumes:
            - name: backups
              persistentVolumeClaim: { claimName: {{ .Release.Name }}-backups }
            {{- include "roster.credentials" (list . .Values.backup.tokenSecretName) | nindent 12 }}
{{- end }}
