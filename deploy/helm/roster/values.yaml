image:
  # Your registry, with an image of this repository's Dockerfile.
  repository: roster
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

replicas: 3
# The number of nodes that create the cluster; further ones join it. Do not change it later.
founders: 3
# Nodes are spread over the values of this label.
topologyKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
podAnnotations: {}

storage:
  size: 10Gi
  className: ""

resources:
  # An instance takes about 1,200 bytes, in addition to the memory of an empty node.
  requests: { cpu: 250m, memory: 256Mi }
  limits: { memory: 8Gi }

# Keys of deploy/roster.toml. With these, the sum in docs/operating/security.md fits the memory limit, with eight cores and lists of up
# to 32 MiB. The chart sets the ids, addresses and directories itself.
settings:
  log_format: json
  max_state_mib: 256
  max_in_flight_mib: 128
  max_connections: 12000
  max_watchers: 8000

tls:
  # Without TLS there are no tokens: everybody who reaches the nodes may do everything.
  enabled: true
  # A secret of your own with ca.crt, tls.crt and tls.key, instead of one from cert-manager.
  secretName: ""
  # With it, another secret with only its ca.crt, for the clients.
  trustSecretName: ""
  # The issuer of cert-manager, such as { name: ours, kind: ClusterIssuer }. It must put its CA into ca.crt, and issue
  # certificates for node.roster to nobody else. If empty, the chart creates a CA for this cluster alone.
  # The chart also asks it for roster-trust.invalid, whose secret gives clients the CA.
  issuerRef: {}
  # Further names or IP addresses by which clients call the nodes.
  extraNames: []
  clusterDomain: cluster.local

networkPolicy:
  # It has no effect unless the cluster's network plugin enforces it.
  enabled: true
  # Only pods in namespaces with these labels reach the nodes, and the agents' metrics. That of Prometheus needs them, too.
  clientNamespaceLabels: { roster-clients: "true" }

# The service RELEASE-external, for clients outside Kubernetes. Put the name by which they call it into tls.extraNames.
external:
  enabled: false
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # The networks of these clients, such as 192.0.2.0/24, and that of the load balancer if it hides their addresses.
  sourceRanges: []
  # Kubernetes chooses one if 0.
  nodePort: 0
  # Settings of your load balancer, such as a private or a fixed address.
  annotations: {}

# Lets the Prometheus Operator scrape the nodes and the agents.
serviceMonitor:
  enabled: false
  # The labels by which your Prometheus selects monitors, such as { release: kube-prometheus-stack }.
  labels: {}
  interval: 15s
  # A secret whose key `token` is any valid token, without a line break at its end.
  tokenSecretName: roster-prometheus

backup:
  enabled: false
  schedule: "7 * * * *"
  keep: 48
  # A secret whose key `token` has the grant `admin *`.
  tokenSecretName: roster-backup
  podAnnotations: {}
  storage:
    size: 10Gi
    # It must allow ReadWriteMany, since the nodes mount the volume for a restore.
    className: ""

# An agent on every machine, which answers DNS behind the service RELEASE-dns.
agents:
  enabled: false
  # The apps that DNS shows to every pod: names, beginnings such as pay-*, or *.
  dnsApps: []
  dnsZone: roster
  # A secret whose key `token` may read these apps.
  tokenSecretName: roster-agent
  # A fixed address of the service, to which CoreDNS can forward the zone.
  clusterIP: ""
  tolerations: []
  podAnnotations: {}
  resources:
    requests: { cpu: 20m, memory: 32Mi }
    limits: { memory: 512Mi }
