name: monitoring

services:
  prometheus:
    image: prom/prometheus:v3.5.0
    restart: always
    # The agent serves the metrics on its member's loopback interface.
    network_mode: host
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      # Prometheus has no login, so it listens only on loopback. `raptor net forward` reaches it there.
      - --web.listen-address=127.0.0.1:9090
    mem_limit: 512m
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
    volumes:
      - data:/prometheus

configs:
  prometheus: {file: ./prometheus.yml}
  alerts: {file: ./alerts.yml}

volumes:
  data:
