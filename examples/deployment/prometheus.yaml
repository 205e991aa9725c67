rule_files: [alerts.yaml]
scrape_configs:
  - job_name: shop-worker
    static_configs: [{targets: ["127.0.0.1:8081"]}]
