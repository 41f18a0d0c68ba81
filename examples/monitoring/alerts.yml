# Prometheus alert rules for celery-singleton-lock. See docs/operations/monitoring.md.
#
# Replace "-A shop" with your own app, and check the thresholds in the comments. The job names are
# those of prometheus.yml.
#
# Counters are added up, because each worker counts its own events. Gauges use max(), because every
# exporter reports the same locks. The commands quote the task's name for the shell, because a manual
# lock can have any name.

groups:
  - name: celery-singleton-lock
    rules:
      # Fires for 10 minutes after any lost lock. increase() ignores the first value of a series, so
      # the first half of the query adds series that are new, such as that of a worker which lost a
      # lock before its first scrape. It looks back an hour so that a series does not count as new
      # after a few failed scrapes.
      - alert: CeleryLockLost
        expr: |
          sum by (task) (
            (
              max_over_time(celery_singleton_lost_total[10m])
              unless last_over_time(celery_singleton_lost_total[1h] offset 10m)
            )
            or increase(celery_singleton_lost_total[10m])
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.task }} lost its lock while it was running"
          description: |
            A second instance may have run at the same time, so check what the task wrote.
            The worker's log has the task id. To check Redis and the workers, run:
            celery -A shop singleton doctor

      # Fires for 10 minutes after an outage begins, and treats new series as the rule above does.
      # A worker counts only the start of an outage, and only if it tries to acquire or renew a lock.
      # CeleryLockExporterDown fires for as long as Redis is down, even if all workers are idle.
      - alert: CeleryLockStoreDown
        expr: |
          sum(
            (
              max_over_time(celery_singleton_store_errors_total[10m])
              unless last_over_time(celery_singleton_store_errors_total[1h] offset 10m)
            )
            or increase(celery_singleton_store_errors_total[10m])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: Redis did not respond to a worker, or refused a command, in the last 10 minutes
          description: |
            Tasks that need a lock wait until Redis is back, and running tasks may lose their locks.
            To see whether Redis works now, run:
            celery -A shop singleton doctor

      # A scrape of the exporter fails if it cannot reach Redis. Unlike "up == 0", absent() also fires
      # if the job is missing, and stays silent while one of several exporters works.
      # The 2 minutes allow for a restart or a failover.
      - alert: CeleryLockExporterDown
        expr: absent(up{job="celery-singleton-exporter"} == 1)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The lock exporter is down, or cannot reach Redis
          description: |
            If Redis is down, no task that needs a lock can start. Either way, the alerts for held
            locks and stuck lines cannot fire. If this command works, the problem is the exporter:
            celery -A shop singleton list

      # The 5 minutes allow for a deploy.
      - alert: CeleryLockWorkerDown
        expr: up{job="celery-singleton-workers"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape the worker at {{ $labels.instance }}"
          description: |
            The worker is down, or does not serve its metrics, so its lost locks are not reported.
            To see which workers respond, run:
            celery -A shop inspect ping

      # The exporter has seen held locks, but no worker has ever counted one. The 5 minutes give the
      # workers' counters time to arrive.
      - alert: CeleryLockMetricsMissing
        expr: |
          max(max_over_time(celery_singleton_holders[10m])) > 0
          unless max(max_over_time(celery_singleton_acquired_total[1h])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Tasks hold locks, but no worker reports acquiring any
          description: |
            Lost locks are not reported either. Check that Prometheus scrapes the workers, that the
            app calls prometheus.count_locks(), and that prefork workers have PROMETHEUS_MULTIPROC_DIR
            set. To see which workers hold the locks, run:
            celery -A shop singleton list

      # Set the 300 seconds above your slowest normal run, and below your time limit. Give tasks and
      # workflows that take longer a rule of their own, and exclude them here with {task!="shop.nightly"}.
      - alert: CeleryLockHeldTooLong
        expr: max by (task) (celery_singleton_oldest_hold_seconds) > 300
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.task }} has held a lock for {{ $value | humanizeDuration }}"
          description: |
            The task may be hanging, or its workflow may have lost a message. To see the holder, run:
            celery -A shop singleton list --task '{{ $labels.task | reReplaceAll "'" "'\\''" }}'

      # Set the 60 seconds to what your users accept. The result is most accurate at a bucket boundary:
      # 1, 5, 15, 60, 300 or 900. It never exceeds 3600. Exclude tasks that are meant to wait, such as
      # a bulk import behind a rate limit.
      - alert: CeleryLockWaitTooLong
        expr: |
          histogram_quantile(
            0.99, sum by (task, le) (rate(celery_singleton_wait_seconds_bucket[30m]))
          ) > 60
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.task }} waits too long for its lock"
          description: |
            Of the tasks that had to wait in the last 30 minutes, the slowest 1% waited about
            {{ $value | humanizeDuration }} or more. To see what they are waiting for, run:
            celery -A shop singleton why '{{ $labels.task | reReplaceAll "'" "'\\''" }}'

      # A wait is only measured when it ends, so the rule above misses a line that does not move at all.
      # The last line of the query spares tasks that are so short that no scrape sees them hold the lock.
      # It has no effect on tasks with a lock_name, whose counters and gauges have different labels.
      # Set the 15 minutes above your longest planned pause, and any time that a task stays locked for a
      # retry or a minimum hold time.
      - alert: CeleryLockLineStuck
        expr: |
          max by (task) (celery_singleton_waiting - celery_singleton_waiting_for_rate) > 0
          unless max by (task) (celery_singleton_holders) > 0
          unless sum by (task) (increase(celery_singleton_acquired_total[5m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Calls of {{ $labels.task }} are waiting, but none is running"
          description: |
            The lock may still be paused, or no worker may be consuming the queue. To find out, run:
            celery -A shop singleton why '{{ $labels.task | reReplaceAll "'" "'\\''" }}'

      # When each periodic task was last seen running. The first of these that has a value counts:
      # 1. Now, if it has just acquired a lock (with new series as above), or its lock is held.
      # 2. This rule's own last value.
      # 3. Now, for a new task, if a worker or the exporter knows that it has a lock.
      - record: task:celery_singleton_last_run:timestamp
        expr: |
          (
            time() * group by (task) (
              increase(celery_singleton_acquired_total[2m]) > 0
              or (celery_singleton_acquired_total > 0 unless celery_singleton_acquired_total offset 2m)
              or celery_singleton_holders > 0
              or (
                celery_singleton_interval_seconds and on (lock)
                label_replace(celery_singleton_holders > 0, "lock", "$1", "task", "(.*)")
              )
            )
            or max by (task) (last_over_time(task:celery_singleton_last_run:timestamp[1h]))
            or time() * group by (task) (
              celery_singleton_acquired_total or celery_singleton_interval_seconds{lock!=""}
            )
          )
          and on (task) last_over_time(celery_singleton_interval_seconds[1h])

      # The exporter reports the intervals in beat_schedule. For each task that is scheduled somewhere
      # else, such as in a database, add a rule like this one:
      #
      # - record: celery_singleton_interval_seconds
      #   expr: vector(3600)
      #   labels:
      #     task: shop.hourly_report

      # Half an interval allows for a slow queue, and the 2 minutes for a deploy.
      - alert: CeleryPeriodicTaskNotRunning
        expr: |
          time() - task:celery_singleton_last_run:timestamp
          > on (task) 1.5 * max by (task) (celery_singleton_interval_seconds) + 120
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.task }} has not run for at least {{ $value | humanizeDuration }}"
          description: |
            Beat or the workers may be down, or the task may still be paused, reserved or locked.
            To look at its locks, run:
            celery -A shop singleton why '{{ $labels.task | reReplaceAll "'" "'\\''" }}'
