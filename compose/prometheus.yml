# Prometheus configuration for monitoring.yaml. Nodes are discovered through DNS, so n4 and n5 are
# scraped only if you start them with five.yaml.
# `make compose-up` makes this file readable by all users of the host, with any password in it.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
  # To make the alerts link to your hosted copy of docs/operations/runbooks.md, set its URL here.
  # external_labels:
  #   dkv_runbook_url: https://docs.example.com/dkv/docs/operations/runbooks.html

rule_files: [alerts.yml]

scrape_configs:
  - job_name: dkv
    scrape_timeout: 4s
    dns_sd_configs:
      - names: [n1, n2, n3, n4, n5]
        type: A
        port: 9464
        refresh_interval: 10s
    relabel_configs: # Identify nodes by name, because their IP addresses can change.
      - source_labels: [__meta_dns_name]
        target_label: node
      - source_labels: [__meta_dns_name]
        target_label: instance

  # The backup-setup service lists the agent in this file while DKV_BACKUP_URL is set. With DNS
  # discovery, a stopped agent would look the same as backups that are turned off.
  - job_name: dkv-backup
    scrape_timeout: 4s
    file_sd_configs:
      - files: [/targets/backup.json]
