{{- if .Values.agents.enabled }}
{{- if not .Values.agents.dnsApps }}{{ fail "name the apps that DNS shows in agents.dnsApps, or * for all" }}{{ end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-dns
  labels: {{ include "roster.labels" (list . "agent") }}
spec:
  {{- with .Values.agents.clusterIP }}
  clusterIP: {{ . }}
  {{- end }}
  selector: {{ include "roster.labels" (list . "agent") }}
  ports:
    - { name: dns, port: 53, targetPort: dns, protocol: UDP }
    - { name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP }
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{ include "roster.labels" (list . "agent") }}
spec:
  selector:
    matchLabels: {{ include "roster.labels" (list . "agent") }}
  template:
    metadata:
      labels: {{ include "roster.labels" (list . "agent") }}
    spec:
      {{- include "roster.pod" . | nindent 6 }}
      {{- with .Values.agents.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      containers:
        - name: agent
          {{- include "roster.container" . | nindent 10 }}
          args:
            - agent
            - --no-listen
            - --ip=$(POD_IP)
            - --dns=0.0.0.0:8600
            - --dns-zone={{ .Values.agents.dnsZone }}
            {{- range .Values.agents.dnsApps }}
            - {{ printf "--dns-app=%s" . | quote }}
            {{- end }}
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            {{- include "roster.client" . | nindent 12 }}
          ports:
            - { name: dns, containerPort: 8600, protocol: UDP }
            - { name: dns-tcp, containerPort: 8600, protocol: TCP }
          # The port opens once the agent has its copy, and stays open while no node answers.
          readinessProbe:
            tcpSocket: { port: dns-tcp }
            periodSeconds: 2
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          resources: {{ toJson .Values.agents.resources }}
          volumeMounts:
            - { name: credentials, mountPath: /etc/roster/credentials, readOnly: true }
      volumes:
        {{- include "roster.credentials" (list . .Values.agents.tokenSecretName) | nindent 8 }}
{{- end }}
