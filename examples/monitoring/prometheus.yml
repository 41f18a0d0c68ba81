# A minimal Prometheus configuration for celery-singleton-lock. See docs/operations/monitoring.md.
# alerts.yml and dashboard.json refer to the two job names, so if you rename a job, rename it there too.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: celery-singleton-workers
    static_configs:
      - targets: ["localhost:9540"]  # one target for each worker
  - job_name: celery-singleton-exporter
    static_configs:
      - targets: ["localhost:9541"]
