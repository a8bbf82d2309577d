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

storage:
  size: 10Gi
  className: ""

resources:
  # An instance takes about 1,200 bytes, in addition to the memory of an empty node.
  requests: { cpu: 250m, memory: 256Mi }
  limits: { memory: 8Gi }

# Keys of deploy/roster.toml. With these, the sum in docs/operating/security.md fits the memory limit, with eight cores and lists of up
# to 32 MiB.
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
  # The issuer of cert-manager, such as { name: ours, kind: ClusterIssuer }. It must put its CA into ca.crt, and issue
  # certificates for node.roster to nobody else. If empty, the chart creates a CA for this cluster alone.
  issuerRef: {}
  # Further names by which clients call the nodes.
  extraNames: []
  clusterDomain: cluster.local

networkPolicy:
  # It has no effect unless the cluster's network plugin enforces it.
  enabled: true
  # Only pods in namespaces with these labels reach the nodes. That of Prometheus needs them, too.
  clientNamespaceLabels: { roster-clients: "true" }

backup:
  enabled: false
  schedule: "7 * * * *"
  keep: 48
  # A secret whose key `token` has the grant `admin *`.
  tokenSecretName: roster-backup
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
  resources:
    requests: { cpu: 20m, memory: 32Mi }
    limits: { memory: 512Mi }
