{{- $trust := include "roster.trust" . }}
{{- if and .Values.tls.enabled (not .Values.tls.secretName) }}
{{- $name := .Release.Name }}
{{- $issuer := .Values.tls.issuerRef | default (dict "name" $name) | toJson }}
{{- if not .Values.tls.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
spec:
  isCA: true
  commonName: Roster CA of {{ $name }}
  secretName: {{ $name }}-ca
  duration: 87600h
  # With a new key, the nodes would no longer trust each other's certificates.
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
  issuerRef: { name: {{ $name }}-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
spec:
  ca: { secretName: {{ $name }}-ca }
---
{{- end }}
# cert-manager only writes its CA to a secret that also has a key. This key is harmless: it is for a server name that
# cannot exist.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-trust
spec:
  secretName: {{ $trust }}
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  usages: [digital signature, server auth]
  issuerRef: {{ $issuer }}
  dnsNames: [roster-trust.invalid]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
spec:
  secretName: {{ include "roster.secret" . }}
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always }
  usages: [digital signature, server auth, client auth]
  issuerRef: {{ $issuer }}
  dnsNames:
    # Nodes recognise each other by this name.
    - node.roster
    {{- $hosts := list $name (printf "%s-readers" $name) }}
    {{- range until (int .Values.replicas) }}
    {{- $hosts = append $hosts (printf "%s-%d.%s-nodes" $name . $name) }}
    {{- end }}
    {{- range $hosts }}
    - {{ . }}
    - {{ . }}.{{ $.Release.Namespace }}.svc
    - {{ . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.tls.clusterDomain }}
    {{- end }}
    {{- $addresses := list }}
    {{- range .Values.tls.extraNames }}
    {{- if regexMatch "^[0-9.]+$|:" . }}
    {{- $addresses = append $addresses . }}
    {{- else }}
    - {{ quote . }}
    {{- end }}
    {{- end }}
  {{- with $addresses }}
  ipAddresses: {{ toJson . }}
  {{- end }}
{{- end }}
