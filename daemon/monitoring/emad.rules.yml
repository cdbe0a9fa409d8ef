# Alerts on the metrics of emad, for Prometheus. The job that scrapes it is called emad:
#
#   scrape_configs:
#     - job_name: emad
#       authorization:
#         credentials_file: /etc/prometheus/emad.token   # what http-token-file= of the daemon holds
#       static_configs:
#         - targets: ["127.0.0.1:9464"]

groups:
  - name: emad
    rules:
      - alert: EmadDown
        expr: up{job="emad"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "emad at {{ $labels.instance }} does not answer"
          description: "Trainers go on without it, but nothing is averaged. The daemon's log says why; a service logs to the journal."

      - alert: EmadRecoveringLong
        expr: emad_recovering == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "emad at {{ $labels.instance }} has been recovering its models for 15 minutes"
          description: "Nobody can connect until it is done. The disk with the checkpoints may be slow."

      - alert: EmadUpdatesStuck
        expr: emad_model_lag_snapshots > 0 and changes(emad_model_version[10m]) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.model }} has pushes to average, and no new version"
          description: "A rank may have left a step out, or the disk or readers hold all slots. emactl's show command says which."

      - alert: EmadSnapshotsRefused
        expr: increase(emad_model_refused_total[10m]) > 5
        labels:
          severity: warning
        annotations:
          summary: "pushes of {{ $labels.model }} are refused"
          description: "{{ $value | humanize }} in 10 minutes, by its guards. The training may have diverged: look at its loss."

      - alert: EmadAverageNotFinite
        expr: emad_profile_nonfinite_tensors > 0
        labels:
          severity: critical
        annotations:
          summary: "the average {{ $labels.profile }} of {{ $labels.model }} holds NaN or infinity"
          description: "Its guards let them in (nonfinite=apply). Go back to a checkpoint, and set nonfinite=refuse."

      - alert: EmadDriftJumped
        expr: emad_profile_drift > 10 * avg_over_time(emad_profile_drift[1h] offset 10m)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.model }} has moved away from its average {{ $labels.profile }}"
          description: "The distance is more than ten times what it was in the hour before."

      - alert: EmadCheckpointsFailing
        expr: emad_model_checkpoint_failures >= 3
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "checkpoints of {{ $labels.model }} cannot be written"
          description: "{{ $value }} failures in a row. The daemon's log names the error; is the disk full?"

      - alert: EmadCheckpointOld
        expr: time() - emad_model_checkpoint_timestamp_seconds > 3600 and changes(emad_model_version[1h]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the newest checkpoint of {{ $labels.model }} is {{ $value | humanizeDuration }} old"
          description: "Its average has moved since. Is checkpoint-interval= meant to be that long?"

      - alert: EmadCheckpointDamaged
        expr: emad_checkpoints_bad_total > 0
        labels:
          severity: warning
        annotations:
          summary: "emad at {{ $labels.instance }} found damaged checkpoints when it started"
          description: "{{ $value }} were set aside, and older ones taken. The journal names them; check the disk."

      - alert: EmadMemoryNearlyFull
        expr: emad_memory_bytes / emad_memory_limit_bytes > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "models fill {{ $value | humanizePercentage }} of what emad at {{ $labels.instance }} may take"
          description: "New models may be refused. Finished runs that are on disk leave memory by themselves; if jobs hold it, raise memory-max= and reload the daemon."

      - alert: EmadDiskNearlyFull
        expr: emad_disk_free_bytes / emad_disk_size_bytes < 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "only {{ $value | humanizePercentage }} of the disk of emad at {{ $labels.instance }} is free"
          description: "Checkpoints will be skipped. emactl's status command shows who has most. Have them delete runs that they no longer need, or set disk-max-per-user= and reload the daemon."

      - alert: EmadUpdatesLost
        expr: increase(emad_model_lost_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "updates of {{ $labels.model }} have not reached its EMA"
          description: "Its trainer has lost or skipped them, because the daemon was away or too slow. The job's log says why."

      - alert: EmadRequestsFailing
        expr: rate(emad_requests_failed_total[5m]) / rate(emad_requests_total[5m]) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to emad at {{ $labels.instance }} fail"

      - alert: EmadReadersRevoked
        expr: increase(emad_leases_revoked_total[15m]) > 0
        labels:
          severity: info
        annotations:
          summary: "readers held versions for longer than lease-min, and updates needed their memory"
          description: "More memory for the daemon lets them hold it longer."
