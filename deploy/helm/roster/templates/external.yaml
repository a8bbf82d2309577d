{{- with .Values.external }}
{{- if .enabled }}
{{- if not $.Values.tls.enabled }}{{ fail "external.enabled needs tls.enabled: without tokens, everybody outside could do everything" }}{{ end }}
{{- if not .sourceRanges }}{{ fail "name the networks of the clients in external.sourceRanges, or 0.0.0.0/0 for all" }}{{ end }}
{{- if not (or $.Values.tls.secretName $.Values.tls.extraNames) }}
{{- fail "clients outside would reject the certificate: put the name or address by which they call into tls.extraNames" }}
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
  # Keeps the addresses of the clients, which the network policy needs.
  externalTrafficPolicy: Local
  {{- if eq .type "LoadBalancer" }}
  loadBalancerSourceRanges: {{ toJson .sourceRanges }}
  {{- end }}
  selector: {{ include "roster.labels" (list $ "node") }}
  ports:
    - { name: api, port: 7400, targetPort: api{{ with .nodePort }}, nodePort: {{ . }}{{ end }} }
{{- end }}
{{- end }}
