{{- if and .Release.IsInstall (lt (int .Values.replicas) (int .Values.founders)) }}
{{- fail "replicas is less than founders, so the cluster would never form; set both" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "roster.labels" (list . "node") }}
spec:
  # Clients use this service's address, which routes to a node that is ready.
  selector: {{ include "roster.labels" (list . "node") }}
  ports:
    - { name: api, port: 7400, targetPort: api }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-readers
  labels: {{ include "roster.labels" (list . "node") }}
spec:
  # For Prometheus and Consul clients, which accept stale data while there is no leader. At such times no node is ready,
  # so the service above has no endpoints. This name resolves to all nodes, ready or not, and clients try them in order.
  #
  # A pod has only one readiness probe. It cannot be the one for readers, /readyz?stale: writes would go to nodes
  # that are cut off, and rollouts and the disruption budget would stop a second node before the first one votes again.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "roster.labels" (list . "node") }}
  ports:
    - { name: api, port: 7400, targetPort: api }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  # The last label makes the ServiceMonitor select only this service, so that each node is scraped once.
  labels: {{ include "roster.labels" (list . "node") | fromYaml | merge (dict "roster-metrics" "true") | toJson }}
spec:
  # Gives each node a DNS name, even before the node is ready: nodes must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "roster.labels" (list . "node") }}
  ports:
    - { name: api, port: 7400, targetPort: api }
    - { name: peer, port: 7500, targetPort: peer }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  # The cluster needs a majority.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "roster.labels" (list . "node") }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels: {{ include "roster.labels" (list . "node") }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{ include "roster.labels" (list . "node") }}
      ports:
        - { port: api }
        - { port: peer }
    - from:
        - podSelector:
            matchLabels: {{ include "roster.labels" (list . "agent") }}
        - podSelector:
            matchLabels: {{ include "roster.labels" (list . "backup") }}
        - namespaceSelector:
            matchLabels: {{ toJson .Values.networkPolicy.clientNamespaceLabels }}
        {{- if .Values.external.enabled }}
        {{- range .Values.external.sourceRanges }}
        - ipBlock: { cidr: {{ quote . }} }
        {{- end }}
        {{- end }}
      ports:
        - { port: api }
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "roster.labels" (list . "node") }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # The cluster forms only when all its founders are running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "roster.labels" (list . "node") }}
  template:
    metadata:
      labels: {{ include "roster.labels" (list . "node") }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "roster.pod" . | nindent 6 }}
      # preStop takes 5 s. Then a leader hands over its leadership and watchers are asked to resume on another node, which takes
      # less than a second. Unfinished requests are cancelled after another 5 s.
      terminationGracePeriodSeconds: 30
      {{- with .Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ .Values.topologyKey }}
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{ include "roster.labels" (list . "node") }}
      containers:
        - name: roster
          {{- include "roster.container" . | nindent 10 }}
          args: ["serve"]
          env:
            - name: POD
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # The pod's index: roster-0 is node 0.
            - name: ROSTER_NODE_ID
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            # The same list on every node.
            - name: ROSTER_CLUSTER
              value: "{{ range $id := until (int .Values.founders) }}{{ if $id }},{{ end }}{{ $id }}={{ $.Release.Name }}-{{ $id }}.{{ $.Release.Name }}-nodes:7500{{ end }}"
            # Nodes that were added by scaling up are not in that list, and join the cluster through these addresses.
            - name: ROSTER_JOIN
              value: {{ include "roster.addresses" (list . "" 7500) | quote }}
            - name: ROSTER_ADVERTISE_API
              value: $(POD).{{ .Release.Name }}-nodes:7400
            - name: ROSTER_ADVERTISE_PEER
              value: $(POD).{{ .Release.Name }}-nodes:7500
            - { name: ROSTER_LISTEN, value: "0.0.0.0:7400" }
            - { name: ROSTER_PEER_LISTEN, value: "0.0.0.0:7500" }
            {{- if .Values.tls.enabled }}
            - { name: ROSTER_CERTS, value: /etc/roster/certs }
            {{- else }}
            - { name: ROSTER_ALLOW_UNAUTHENTICATED, value: "true" }
            {{- end }}
            {{- range $key, $value := .Values.settings }}
            - { name: ROSTER_{{ upper $key }}, value: {{ toJson $value | trimAll "\"" | quote }} }
            {{- end }}
          ports:
            - { name: api, containerPort: 7400 }
            - { name: peer, containerPort: 7500 }
          # When a pod stops, the service still sends it new connections until all machines have been notified. So the
          # node keeps running for this time before it receives SIGTERM.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          # /livez succeeds even while a node loads a large snapshot. /readyz succeeds while reads and writes through
          # the node succeed.
          startupProbe:
            httpGet: { path: /livez, port: api, scheme: {{ include "roster.scheme" . | upper }} }
            periodSeconds: 1
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /livez, port: api, scheme: {{ include "roster.scheme" . | upper }} }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: api, scheme: {{ include "roster.scheme" . | upper }} }
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/roster }
            {{- if .Values.tls.enabled }}
            - { name: certs, mountPath: /etc/roster/certs, readOnly: true }
      volumes:
        - name: certs
          # Only the owner and the group may read the key.
          secret: { secretName: {{ include "roster.secret" . }}, defaultMode: 0440 }
            {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
