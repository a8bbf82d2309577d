image:
  # The repository in your registry to which you pushed an image built from Roster's Dockerfile.
  repository: roster
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

replicas: 3
# The number of nodes that create the cluster; any additional nodes join it. Do not change it later.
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

# Node settings, with the keys of deploy/roster.toml. With these values, the memory estimate in
# docs/operating/security.md fits the memory limit, assuming eight cores and lists of up to 32 MiB. The chart sets the
# ids, addresses and directories itself.
settings:
  log_format: json
  max_state_mib: 256
  max_in_flight_mib: 128
  max_connections: 12000
  max_watchers: 8000

tls:
  # Without TLS there are no tokens: anyone who can reach the nodes has full access.
  enabled: true
  # An existing secret with ca.crt, tls.crt and tls.key, to use instead of one from cert-manager.
  secretName: ""
  # Required with secretName: a second secret that contains only ca.crt, for the clients.
  trustSecretName: ""
  # The cert-manager issuer, such as { name: ours, kind: ClusterIssuer }. It must put its CA into ca.crt, and must not
  # issue certificates for node.roster to anyone else. If empty, the chart creates a dedicated CA for this cluster. The
  # chart also requests a certificate for roster-trust.invalid, whose secret provides the CA to clients.
  issuerRef: {}
  # Additional host names or IP addresses that clients use to connect to the nodes.
  extraNames: []
  clusterDomain: cluster.local

networkPolicy:
  # The policy has no effect unless the cluster's network plugin enforces it.
  enabled: true
  # Only pods in namespaces with these labels can reach the nodes and the agents' metrics. Prometheus's namespace needs
  # the labels too.
  clientNamespaceLabels: { roster-clients: "true" }

# The service RELEASE-external, for clients outside Kubernetes. Add the host name that they use to tls.extraNames.
external:
  enabled: false
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # The clients' networks, such as 192.0.2.0/24. Include the load balancer's network if it hides their addresses.
  sourceRanges: []
  # If 0, Kubernetes chooses a port.
  nodePort: 0
  # Settings of your load balancer, such as a private or a fixed address.
  annotations: {}

# Lets the Prometheus Operator scrape the nodes and the agents.
serviceMonitor:
  enabled: false
  # The labels by which your Prometheus selects monitors, such as { release: kube-prometheus-stack }.
  labels: {}
  interval: 15s
  # A secret whose key `token` contains any valid token, without a trailing newline.
  tokenSecretName: roster-prometheus

backup:
  enabled: false
  schedule: "7 * * * *"
  keep: 48
  # A secret whose key `token` contains a token with the grant `admin *`.
  tokenSecretName: roster-backup
  podAnnotations: {}
  storage:
    size: 10Gi
    # The storage class must support ReadWriteMany, because the nodes mount the volume for a restore.
    className: ""

# Runs an agent on every machine to serve DNS behind the service RELEASE-dns, and xDS behind RELEASE-xds.
agents:
  enabled: false
  # The apps that every pod can resolve through DNS: names, prefixes such as pay-*, or *.
  dnsApps: []
  dnsZone: roster
  # The apps that gRPC and Envoy can find through xDS, from the namespaces of clients. The forms are the same.
  xdsApps: []
  # A secret whose key `token` contains a token that may read these apps.
  tokenSecretName: roster-agent
  # A fixed IP address for the service, to which CoreDNS can forward the zone.
  clusterIP: ""
  tolerations: []
  podAnnotations: {}
  resources:
    requests: { cpu: 20m, memory: 32Mi }
    limits: { memory: 512Mi }
