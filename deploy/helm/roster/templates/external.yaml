{{- with .Values.external }}
{{- if .enabled }}
{{- if not $.Values.tls.enabled }}{{ fail "external.enabled needs tls.enabled: without tokens, every external client would have full access" }}{{ end }}
{{- if not .sourceRanges }}{{ fail "set external.sourceRanges to the clients' networks, or to 0.0.0.0/0 for all" }}{{ end }}
{{- if not (or $.Values.tls.secretName $.Values.tls.extraNames) }}
{{- fail "external clients would reject the certificate: list the name or address that they use in tls.extraNames" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-external
  labels: {{ include "roster.labels" (list $ "node") }}
  {{- with .annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .type }}
  # Preserves the clients' source addresses, which the network policy needs.
  externalTrafficPolicy: Local
  {{- if eq .type "LoadBalancer" }}
  loadBalancerSourceRanges: {{ toJson .sourceRanges }}
  {{- end }}
  selector: {{ include "roster.labels" (list $ "node") }}
  ports:
    - { name: api, port: 7400, targetPort: api{{ with .nodePort }}, nodePort: {{ . }}{{ end }} }
{{- end }}
{{- end }}
