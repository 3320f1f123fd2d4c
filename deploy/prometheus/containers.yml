# Scrapes containers without disks. Add it to your prometheus.yml.
# The name must resolve to the address of each container, as that of deploy/kubernetes/diskless-metrics.yaml does.
# Any other discovery works, too, if it keeps the job's name and the labels `cluster` and `node`.
scrape_configs:
  - job_name: oncekeeper
    dns_sd_configs:
      - {names: [shop-tasks.default.svc.cluster.local], type: A, port: 8080}
    relabel_configs:
      - {source_labels: [__address__], target_label: node}
      - {target_label: cluster, replacement: shop}
