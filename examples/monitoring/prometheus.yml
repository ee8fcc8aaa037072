global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The local agent lists all members as targets, and forwards each scrape through the mesh.
  # The port is the setting `metrics.port`.
  - job_name: raptor
    http_sd_configs:
      - url: http://127.0.0.1:9863/targets
        refresh_interval: 15s
