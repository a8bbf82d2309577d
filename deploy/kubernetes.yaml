# Three Roster nodes with TLS in Kubernetes 1.30 or newer. Set your image below, then run these commands in a namespace of its
# own. They create a certificate for all nodes, the nodes, and a token for yourself. cert-manager can issue the certificate
# instead; it needs the same names, node.roster, and the usages "server auth" and "client auth".
#
#   roster cert create certs 0=roster,roster-readers,roster-0.roster-nodes,roster-1.roster-nodes,roster-2.roster-nodes
#   kubectl create secret generic roster-certs --from-file=certs/0
#   kubectl apply -f kubernetes.yaml
#   kubectl rollout status statefulset/roster
#   kubectl exec roster-0 -- roster token create ops --grant 'admin *'
#
# Clients in other namespaces call roster.NAMESPACE.svc or roster-readers.NAMESPACE.svc: add these names to the certificate.
#
# `kubectl exec -it roster-0 -- roster top` shows the cluster. The nodes use a changed secret without a restart.
#
# To run open nodes in a trusted network, replace ROSTER_CERTS by ROSTER_ALLOW_UNAUTHENTICATED=true, and remove the volume
# `certs` and `scheme: HTTPS`. Set both variables to secure open nodes without an outage (docs/security.md).
#
# The NetworkPolicy admits only pods in namespaces with the label roster-clients=true. The namespace of Prometheus needs this
# label, too. The policy has no effect unless the cluster's network plugin enforces it.
---
apiVersion: v1
kind: Service
metadata:
  name: roster
  labels: { app.kubernetes.io/name: roster }
spec:
  # Clients use this service's address, which leads to a node that is ready.
  selector: { app.kubernetes.io/name: roster }
  ports:
    - { name: api, port: 7400, targetPort: api }
---
apiVersion: v1
kind: Service
metadata:
  name: roster-readers
  labels: { app.kubernetes.io/name: roster }
spec:
  # For Prometheus and clients of Consul, which get old data while there is no leader. Then no node is ready, and the service
  # `roster` leads nowhere. This name has the addresses of all nodes, ready or not, and clients try one after another.
  #
  # A pod has only one readiness probe. It cannot be the one for readers, /readyz?stale: writes would go to nodes
  # that are cut off, and rollouts and the disruption budget would stop a second node before the first one votes again.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: roster }
  ports:
    - { name: api, port: 7400, targetPort: api }
---
apiVersion: v1
kind: Service
metadata:
  name: roster-nodes
  labels: { app.kubernetes.io/name: roster }
spec:
  # Gives each node a DNS name, even before the node is ready: nodes must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: roster }
  ports:
    - { name: api, port: 7400, targetPort: api }
    - { name: peer, port: 7500, targetPort: peer }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: roster
spec:
  # The cluster needs a majority, which is two of the three nodes.
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: roster }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: roster
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: roster }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: roster }
      ports:
        - { port: api }
        - { port: peer }
    - from:
        - namespaceSelector:
            matchLabels: { roster-clients: "true" }
      ports:
        - { port: api }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: roster
  labels: { app.kubernetes.io/name: roster }
spec:
  serviceName: roster-nodes
  replicas: 3
  # The cluster forms only when all three nodes are running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: roster }
  template:
    metadata:
      labels: { app.kubernetes.io/name: roster }
    spec:
      automountServiceAccountToken: false
      # Kubernetes would add environment variables for its services. Their names begin with ROSTER_, as those of Roster's
      # settings do.
      enableServiceLinks: false
      # preStop takes 5 s. Then a leader hands over its leadership and watchers are asked to resume on another node, which takes
      # less than a second. Unfinished requests are cancelled after another 5 s.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: { app.kubernetes.io/name: roster }
      containers:
        - name: roster
          # Replace this with your registry and a version tag: without a tag, Kubernetes pulls the image at every start.
          image: roster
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
              value: 0=roster-0.roster-nodes:7500,1=roster-1.roster-nodes:7500,2=roster-2.roster-nodes:7500
            # Nodes that are not on the list, since the StatefulSet was scaled, join the cluster through these.
            - name: ROSTER_JOIN
              value: roster-0.roster-nodes:7500,roster-1.roster-nodes:7500,roster-2.roster-nodes:7500
            - name: ROSTER_ADVERTISE_API
              value: $(POD).roster-nodes:7400
            - name: ROSTER_ADVERTISE_PEER
              value: $(POD).roster-nodes:7500
            - { name: ROSTER_LISTEN, value: "0.0.0.0:7400" }
            - { name: ROSTER_PEER_LISTEN, value: "0.0.0.0:7500" }
            - { name: ROSTER_CERTS, value: /etc/roster/certs }
            - { name: ROSTER_LOG_FORMAT, value: json }
            # With these, the sum in docs/security.md fits the memory limit, with eight cores and lists of up to 32 MiB.
            - { name: ROSTER_MAX_STATE_MIB, value: "256" }
            - { name: ROSTER_MAX_IN_FLIGHT_MIB, value: "128" }
            - { name: ROSTER_MAX_CONNECTIONS, value: "12000" }
            - { name: ROSTER_MAX_WATCHERS, value: "8000" }
          ports:
            - { name: api, containerPort: 7400 }
            - { name: peer, containerPort: 7500 }
          # When a pod stops, the service still sends it new connections until all machines have been notified. So the
          # node keeps running for this time before it gets SIGTERM.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          # /livez succeeds even while a node loads a large snapshot. /readyz succeeds while reads and writes through
          # the node succeed.
          startupProbe:
            httpGet: { path: /livez, port: api, scheme: HTTPS }
            periodSeconds: 1
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /livez, port: api, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: api, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            # An instance takes about 1,200 bytes, in addition to the memory of an empty node.
            requests: { cpu: 250m, memory: 256Mi }
            limits: { memory: 8Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/roster }
            - { name: certs, mountPath: /etc/roster/certs, readOnly: true }
      volumes:
        - name: certs
          # Only the owner and the group may read the key.
          secret: { secretName: roster-certs, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
