{{- if .Values.agents.enabled }}
{{- $dns := .Values.agents.dnsApps }}
{{- $xds := .Values.agents.xdsApps }}
{{- if not (or $dns $xds) }}{{ fail "set agents.dnsApps or agents.xdsApps to the apps to expose through DNS or xDS, or to * for all" }}{{ end }}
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
    {{- if $dns }}
    - { name: dns, port: 53, targetPort: dns, protocol: UDP }
    - { name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP }
    {{- end }}
    - { name: metrics, port: 7600, targetPort: metrics }
{{- if $xds }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-xds
  labels: {{ include "roster.labels" (list . "xds") }}
spec:
  selector: {{ include "roster.labels" (list . "agent") }}
  ports:
    - { name: xds, port: 8502, targetPort: xds }
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-agent
spec:
  podSelector:
    matchLabels: {{ include "roster.labels" (list . "agent") }}
  policyTypes: [Ingress]
  ingress:
    {{- if $dns }}
    # Allow DNS from anywhere: every pod can query it through CoreDNS anyway, and a node-local DNS cache does not send
    # its queries from a pod address.
    - ports:
        - { port: dns, protocol: UDP }
        - { port: dns-tcp, protocol: TCP }
    {{- end }}
    - from:
        - namespaceSelector:
            matchLabels: {{ toJson .Values.networkPolicy.clientNamespaceLabels }}
      ports:
        - { port: metrics }
        {{- if $xds }}
        - { port: xds }
        {{- end }}
{{- end }}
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
      {{- with .Values.agents.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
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
            - --data-dir=/var/lib/roster/agent
            - --metrics-listen=0.0.0.0:7600
            - --dns-zone={{ .Values.agents.dnsZone }}
            {{- if $dns }}
            - --dns=0.0.0.0:8600
            {{- end }}
            {{- range $dns }}
            - {{ printf "--dns-app=%s" . | quote }}
            {{- end }}
            {{- if $xds }}
            - --xds=0.0.0.0:8502
            {{- end }}
            {{- range $xds }}
            - {{ printf "--xds-app=%s" . | quote }}
            {{- end }}
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            {{- include "roster.client" . | nindent 12 }}
          ports:
            {{- if $dns }}
            - { name: dns, containerPort: 8600, protocol: UDP }
            - { name: dns-tcp, containerPort: 8600, protocol: TCP }
            {{- end }}
            {{- if $xds }}
            - { name: xds, containerPort: 8502 }
            {{- end }}
            - { name: metrics, containerPort: 7600 }
          # Do not use /readyz: it fails on all agents while no node responds, and the service would then stop serving
          # their cached responses.
          readinessProbe:
            tcpSocket: { port: {{ if $dns }}dns-tcp{{ else }}xds{{ end }} }
            periodSeconds: 2
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          resources: {{ toJson .Values.agents.resources }}
          volumeMounts:
            - { name: credentials, mountPath: /etc/roster/credentials, readOnly: true }
            - { name: data, mountPath: /var/lib/roster }
      volumes:
        # The cache survives a container restart, but is deleted with the pod.
        - { name: data, emptyDir: {} }
        {{- include "roster.credentials" (list . .Values.agents.tokenSecretName) | nindent 8 }}
{{- end }}
