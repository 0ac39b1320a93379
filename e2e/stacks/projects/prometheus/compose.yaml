services:
  prometheus:
    image: prom/prometheus:v2.42
    container_name: prometheus
    restart: unless-stopped
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    environment:
      GOGC: "100"
    ports: ["9090:9090"]
    volumes:
      - ./prometheus:/etc/prometheus
      - prom_data:/prometheus

  node-exporter:
    image: prom/node-exporter:v1.5
    restart: unless-stopped
    command: [--path.procfs=/host/proc, --collector.disable-defaults, --collector.loadavg]
    expose: [9100]
    volumes:
      - /proc:/host/proc:ro

volumes:
  prom_data:
