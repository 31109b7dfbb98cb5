# Run Prometheus and Grafana, with the dkv dashboard from grafana/ preinstalled. In .env:
#   COMPOSE_FILE=compose.yaml:monitoring.yaml
# Open http://127.0.0.1:3300 and log in as admin, with the GRAFANA_PASSWORD from .env.

services:
  prometheus:
    image: ${PROMETHEUS_IMAGE}
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 512m
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=${PROMETHEUS_RETENTION}
    ports: ["127.0.0.1:${PROMETHEUS_PORT}:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro
      - backup-target:/targets:ro
      - prometheus:/prometheus

  grafana:
    image: ${GRAFANA_IMAGE}
    restart: unless-stopped
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 512m
    depends_on: [prometheus]
    environment:
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD}
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/dkv/dkv.json
    ports: ["127.0.0.1:${GRAFANA_PORT}:3000"]
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dkv.json:/etc/dkv/dkv.json:ro
      - grafana:/var/lib/grafana

volumes:
  prometheus: {}
  grafana: {}
