global:
  scrape_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: cirrus
    static_configs:
      - targets: ["cirrus-1:7180", "cirrus-2:7180", "cirrus-3:7180"]
