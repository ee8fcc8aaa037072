# Run these tests with `promtool test rules alerts.test.yml`.
rule_files:
  - alerts.yml

tests:
  - name: no member is discovered
    interval: 1m
    alert_rule_test:
      - eval_time: 6m
        alertname: NoMembersDiscovered
        exp_alerts:
          - exp_labels: {severity: critical, job: raptor}
            exp_annotations: {summary: Prometheus has found no members. Check the setting metrics.port.}

  - name: one member dies, and the other member only restarts
    interval: 1m
    input_series:
      - {series: 'up{job="raptor", instance="web-1"}', values: 1 0 0 0 0 0 0}
      - {series: 'up{job="raptor", instance="web-2"}', values: 1 1 1 1 1 1 0}
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, job: raptor, instance: web-1}
            exp_annotations: {summary: web-1 is unreachable.}
      - eval_time: 6m
        alertname: NoMembersDiscovered
        exp_alerts: []

  - name: one member is low on memory, and the other member on disk space
    interval: 1m
    input_series:
      - {series: 'raptor_member_memory_bytes{instance="web-1"}', values: 95x6}
      - {series: 'raptor_member_memory_bytes{instance="web-2"}', values: 85x6}
      - {series: 'raptor_member_memory_limit_bytes{instance="web-1"}', values: 100x6}
      - {series: 'raptor_member_memory_limit_bytes{instance="web-2"}', values: 100x6}
      - {series: 'raptor_member_disk_free_bytes{instance="web-1"}', values: 15x6}
      - {series: 'raptor_member_disk_free_bytes{instance="web-2"}', values: 5x6}
      - {series: 'raptor_member_disk_size_bytes{instance="web-1"}', values: 100x6}
      - {series: 'raptor_member_disk_size_bytes{instance="web-2"}', values: 100x6}
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberLowOnMemory
        exp_alerts:
          - exp_labels: {severity: warning, instance: web-1}
            exp_annotations: {summary: web-1 uses more than 90% of its memory.}
      - eval_time: 6m
        alertname: MemberLowOnDiskSpace
        exp_alerts:
          - exp_labels: {severity: warning, instance: web-2}
            exp_annotations: {summary: web-2 has less than 10% of free disk space.}

  - name: one task outgrows its limit, and the other task has no limit and restarts once
    interval: 1m
    input_series:
      - {series: 'raptor_task_memory_bytes{task="shop.web.1.1"}', values: 95x6}
      - {series: 'raptor_task_memory_bytes{task="shop.db.1.1"}', values: 500x6}
      - {series: 'raptor_task_memory_limit_bytes{task="shop.web.1.1"}', values: 100x6}
      - {series: 'raptor_task_restarts_total{task="shop.web.1.1"}', values: 0+1x6}
      - {series: 'raptor_task_restarts_total{task="shop.db.1.1"}', values: 0 0 0 1 1 1 1}
    alert_rule_test:
      - eval_time: 6m
        alertname: TaskNearMemoryLimit
        exp_alerts:
          - exp_labels: {severity: warning, task: shop.web.1.1}
            exp_annotations: {summary: shop.web.1.1 uses more than 90% of its memory limit.}
      - eval_time: 6m
        alertname: TaskKeepsRestarting
        exp_alerts:
          - exp_labels: {severity: warning, task: shop.web.1.1}
            exp_annotations: {summary: shop.web.1.1 keeps restarting. `raptor status` says why.}
