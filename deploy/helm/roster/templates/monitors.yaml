{{/* The labels that deploy/alerts.yml and the Grafana dashboard expect. Takes (list . JOB). */}}
{{- define "roster.relabelings" -}}
relabelings:
  - { action: replace, targetLabel: job, replacement: {{ last . }} }
  - { action: replace, targetLabel: cluster, replacement: {{ (first .).Release.Namespace }}/{{ (first .).Release.Name }} }
  - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}

{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.serviceMonitor.labels }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/instance: {{ quote .Release.Name }}, roster-metrics: "true" }
  endpoints:
    - port: api
      interval: {{ .Values.serviceMonitor.interval }}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        # Prometheus connects to the pod's IP address, which is not in any certificate.
        serverName: node.roster
        ca:
          secret: { name: {{ include "roster.trust" . }}, key: ca.crt }
      authorization:
        credentials: { name: {{ .Values.serviceMonitor.tokenSecretName }}, key: token }
      {{- end }}
      {{- include "roster.relabelings" (list . "roster") | nindent 6 }}
{{- if .Values.agents.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{ toJson .Values.serviceMonitor.labels }}
spec:
  selector:
    matchLabels: {{ include "roster.labels" (list . "agent") }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      {{- include "roster.relabelings" (list . "roster-agents") | nindent 6 }}
{{- end }}
{{- end }}
