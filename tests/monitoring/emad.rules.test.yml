# When the alerts fire, and when not: promtool test rules.
rule_files:
  - ../../daemon/monitoring/emad.rules.yml

evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - series: 'up{job="emad", instance="a"}'
        values: '1x10 0x10'
    alert_rule_test:
      - eval_time: 11m
        alertname: EmadDown
      - eval_time: 14m
        alertname: EmadDown
        exp_alerts:
          - exp_labels: {severity: critical, job: emad, instance: a}
            exp_annotations:
              summary: "emad at a does not answer"
              description: "Trainers go on without it, but nothing is averaged. The daemon's log says why; a service logs to the journal."

  # A model that goes on is not stuck, however far behind it is.
  - interval: 1m
    input_series:
      - series: 'emad_model_lag_snapshots{model="stuck"}'
        values: '2x40'
      - series: 'emad_model_version{model="stuck"}'
        values: '7x40'
      - series: 'emad_model_lag_snapshots{model="busy"}'
        values: '2x40'
      - series: 'emad_model_version{model="busy"}'
        values: '7+1x40'
      - series: 'emad_model_lag_snapshots{model="done"}'
        values: '0x40'
      - series: 'emad_model_version{model="done"}'
        values: '7x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: EmadUpdatesStuck
        exp_alerts:
          - exp_labels: {severity: critical, model: stuck}
            exp_annotations:
              summary: "stuck has pushes to average, and no new version"
              description: "A rank may have left a step out, or the disk or readers hold all slots. emactl's show command says which."

  - interval: 1m
    input_series:
      - series: 'emad_model_refused_total{model="diverged"}'
        values: '0x10 10+10x20'
      - series: 'emad_model_refused_total{model="fine"}'
        values: '3x30'
      - series: 'emad_profile_nonfinite_tensors{model="m", profile="ema"}'
        values: '0x10 2x20'
      - series: 'emad_model_checkpoint_failures{model="m"}'
        values: '0x5 2x5 3x20'
    alert_rule_test:
      - eval_time: 5m
        alertname: EmadSnapshotsRefused
      - eval_time: 30m
        alertname: EmadSnapshotsRefused
        exp_alerts:
          - exp_labels: {severity: warning, model: diverged}
            exp_annotations:
              summary: "pushes of diverged are refused"
              description: "100 in 10 minutes, by its guards. The training may have diverged: look at its loss."
      - eval_time: 9m
        alertname: EmadAverageNotFinite
      - eval_time: 12m
        alertname: EmadAverageNotFinite
        exp_alerts:
          - exp_labels: {severity: critical, model: m, profile: ema}
            exp_annotations:
              summary: "the average ema of m holds NaN or infinity"
              description: "Its guards let them in (nonfinite=apply). Go back to a checkpoint, and set nonfinite=refuse."
      - eval_time: 12m
        alertname: EmadCheckpointsFailing
      - eval_time: 20m
        alertname: EmadCheckpointsFailing
        exp_alerts:
          - exp_labels: {severity: critical, model: m}
            exp_annotations:
              summary: "checkpoints of m cannot be written"
              description: "3 failures in a row. The daemon's log names the error; is the disk full?"

  # A disk that is full only while one file is written is not worth an alert, and neither is an old loss.
  - interval: 1m
    input_series:
      - series: 'emad_disk_free_bytes{instance="filling"}'
        values: '50x10 5x30'
      - series: 'emad_disk_size_bytes{instance="filling"}'
        values: '100x41'
      - series: 'emad_disk_free_bytes{instance="writing"}'
        values: '50x20 5x5 50x14'
      - series: 'emad_disk_size_bytes{instance="writing"}'
        values: '100x41'
      - series: 'emad_model_lost_total{model="losing"}'
        values: '0x20 3x20'
      - series: 'emad_model_lost_total{model="resumed"}'
        values: '7x41'
    alert_rule_test:
      - eval_time: 15m
        alertname: EmadDiskNearlyFull
      - eval_time: 25m
        alertname: EmadDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: filling}
            exp_annotations:
              summary: "only 5% of the disk of emad at filling is free"
              description: "Checkpoints will be skipped. emactl's status command shows who has most. Have them delete runs that they no longer need, or set disk-max-per-user= and reload the daemon."
      - eval_time: 15m
        alertname: EmadUpdatesLost
      - eval_time: 25m
        alertname: EmadUpdatesLost
        exp_alerts:
          - exp_labels: {severity: warning, model: losing}
            exp_annotations:
              summary: "updates of losing have not reached its EMA"
              description: "Its trainer has lost or skipped them, because the daemon was away or too slow. The job's log says why."
      - eval_time: 40m
        alertname: EmadUpdatesLost

  # An old checkpoint is right as long as nothing has moved since.
  - interval: 1m
    input_series:
      - series: 'emad_model_checkpoint_timestamp_seconds{model="moving"}'
        values: '0x200'
      - series: 'emad_model_version{model="moving"}'
        values: '1+1x200'
      - series: 'emad_model_checkpoint_timestamp_seconds{model="still"}'
        values: '0x200'
      - series: 'emad_model_version{model="still"}'
        values: '1x200'
    alert_rule_test:
      - eval_time: 59m
        alertname: EmadCheckpointOld
      - eval_time: 120m
        alertname: EmadCheckpointOld
        exp_alerts:
          - exp_labels: {severity: warning, model: moving}
            exp_annotations:
              summary: "the newest checkpoint of moving is 2h 0m 0s old"
              description: "Its average has moved since. Is checkpoint-interval= meant to be that long?"

  - interval: 1m
    input_series:
      - series: 'emad_memory_bytes{instance="a"}'
        values: '80x10 95x20'
      - series: 'emad_memory_limit_bytes{instance="a"}'
        values: '100x30'
      - series: 'emad_profile_drift{model="m", profile="ema"}'
        values: '1x70 50x20'
    alert_rule_test:
      - eval_time: 9m
        alertname: EmadMemoryNearlyFull
      - eval_time: 25m
        alertname: EmadMemoryNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "models fill 95% of what emad at a may take"
              description: "New models may be refused. Finished runs that are on disk leave memory by themselves; if jobs hold it, raise memory-max= and reload the daemon."
      - eval_time: 60m
        alertname: EmadDriftJumped
      - eval_time: 78m
        alertname: EmadDriftJumped
        exp_alerts:
          - exp_labels: {severity: warning, model: m, profile: ema}
            exp_annotations:
              summary: "m has moved away from its average ema"
              description: "The distance is more than ten times what it was in the hour before."
