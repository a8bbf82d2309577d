{{/* The labels of a component's pods. Takes (list . COMPONENT). */}}
{{- define "roster.labels" -}}
{ app.kubernetes.io/name: roster, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }} }
{{- end }}

{{- define "roster.scheme" }}{{ ternary "https" "http" .Values.tls.enabled }}{{ end }}

{{- define "roster.secret" }}{{ .Values.tls.secretName | default (printf "%s-certs" .Release.Name) }}{{ end }}

{{/* The name of the secret that contains the CA certificate, but not the nodes' private key. */}}
{{- define "roster.trust" }}
{{- with .Values.tls }}
{{- if or (ne (empty .secretName) (empty .trustSecretName)) (and .secretName (eq .secretName .trustSecretName)) }}
{{- fail "tls.secretName and tls.trustSecretName must be set together and must differ: the first contains the nodes' key, the second only ca.crt" }}
{{- end }}
{{- .trustSecretName | default (printf "%s-trust" $.Release.Name) }}
{{- end }}
{{- end }}

{{/* The addresses of the founding nodes, separated by commas. Takes (list . PREFIX PORT). */}}
{{- define "roster.addresses" }}
{{- $name := (first .).Release.Name }}
{{- range $id := until (int (first .).Values.founders) }}{{ if $id }},{{ end }}{{ index $ 1 }}{{ $name }}-{{ $id }}.{{ $name }}-nodes:{{ last $ }}{{ end }}
{{- end }}

{{- define "roster.pod" -}}
automountServiceAccountToken: false
# Kubernetes would add environment variables for its services, whose ROSTER_ prefix collides with Roster's settings.
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "roster.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* Environment variables for a client container. It must mount the volume that roster.credentials defines. */}}
{{- define "roster.client" -}}
- name: ROSTER_ENDPOINT
  value: {{ include "roster.addresses" (list . (printf "%s://" (include "roster.scheme" .)) 7400) | quote }}
{{- if .Values.tls.enabled }}
- { name: ROSTER_CA_FILE, value: /etc/roster/credentials/ca.crt }
- { name: ROSTER_TOKEN_FILE, value: /etc/roster/credentials/token }
{{- end }}
{{- end }}

{{/* A volume with the CA and a token. Takes (list . SECRET). */}}
{{- define "roster.credentials" -}}
- name: credentials
{{- if (first .).Values.tls.enabled }}
  projected:
    defaultMode: 0440
    sources:
      - secret: { name: {{ include "roster.trust" (first .) }}, items: [{ key: ca.crt, path: ca.crt }] }
      - secret: { name: {{ last . }}, items: [{ key: token, path: token }] }
{{- else }}
  emptyDir: {}
{{- end }}
{{- end }}
