groups:
  - name: raptor
    rules:
      - alert: NoMembersDiscovered
        expr: absent(up{job="raptor"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus has found no members. Check the setting metrics.port.

      - alert: MemberUnreachable
        expr: up{job="raptor"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is unreachable."

      - alert: MemberLowOnMemory
        expr: raptor_member_memory_bytes / raptor_member_memory_limit_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 90% of its memory."

      - alert: MemberLowOnDiskSpace
        expr: raptor_member_disk_free_bytes / raptor_member_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has less than 10% of free disk space."

      - alert: TaskNearMemoryLimit
        expr: raptor_task_memory_bytes / raptor_task_memory_limit_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.task }} uses more than 90% of its memory limit."

      - alert: TaskKeepsRestarting
        expr: increase(raptor_task_restarts_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.task }} keeps restarting. `raptor status` says why."
