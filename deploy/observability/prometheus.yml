# Scrapes nodes that run nova's daemons directly. See docs/operations/monitoring.md.
# The alerts depend on the job names, and both they and the dashboard on the `node` label.
global:
  scrape_interval: 15s
  evaluation_interval: 30s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: nova-supervisor
    static_configs:
      # One target for each instance.
      - targets: ["10.0.8.11:9464", "10.0.8.11:9465"]
        labels: {node: node-1}

  - job_name: nova-syscall-supervisor
    static_configs:
      - targets: ["10.0.8.11:9466"]
        labels: {node: node-1}

  - job_name: nova-policy-controller
    static_configs:
      - targets: ["10.0.8.2:9470"]
