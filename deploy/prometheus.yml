# Prometheus configuration for a cluster of three nodes. The targets are the nodes of compose.yaml; replace them with the API
# addresses of your nodes.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: roster
    # Use these lines if the nodes require TLS and tokens. Any valid token may read the metrics, whatever its grants are.
    #scheme: https
    #tls_config: { ca_file: /etc/prometheus/roster-ca.crt }
    #authorization: { credentials_file: /etc/prometheus/roster-token }
    static_configs:
      - targets: ["roster-1:7400", "roster-2:7400", "roster-3:7400"]
        # The name of the cluster, for a Prometheus that monitors several. The alerts and the Grafana dashboard need this
        # label.
        labels: { cluster: roster }

  # The agents, each started with `--metrics-listen 0.0.0.0:7600`. List them in files such as agents/web.yml:
  #   - targets: ["web-1:7600", "web-2:7600"]
  # Take the list from your inventory, not from Roster: Roster forgets a dead host, so no alert would fire for it.
  - job_name: roster-agents
    file_sd_configs:
      - files: [agents/*.yml]
    relabel_configs:
      - { target_label: cluster, replacement: roster }

  # Scrapes the instances registered in Roster that have a metrics_path entry in their metadata.
  # docs/guides/discovery/prometheus.md lists the labels.
  - job_name: roster-apps
    http_sd_configs:
      # The host name `roster` resolves to all nodes, so that Prometheus can query another node if one is down.
      - url: http://roster:7400/v1/prometheus/targets
        # If the nodes require TLS and tokens, use https:// above and these lines. The token needs the grant `read *`.
        #tls_config: { ca_file: /etc/prometheus/roster-ca.crt, server_name: node.roster }
        #authorization: { type: Bearer, credentials_file: /etc/prometheus/roster-token }
    relabel_configs:
      - { source_labels: [__meta_roster_metadata_metrics_path], regex: (.+), action: keep }
      - { source_labels: [__meta_roster_metadata_metrics_path], target_label: __metrics_path__ }
      - { source_labels: [__meta_roster_app], target_label: app }
      - { source_labels: [__meta_roster_id], target_label: instance }
