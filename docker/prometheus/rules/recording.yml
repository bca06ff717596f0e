# Expressions that several dashboards and alerts use. The parts of a name are: the labels, the metric, the operations.
groups:
  - name: grapevine-recording
    interval: 5s  # as often as the scrapes, because the last value of a run exists for only one of them
    rules:
      - record: run_peer:grapevine_rounds:rate1m
        expr: sum by (run, peer) (rate(grapevine_rounds_total[1m]))

      # A peer that exits cleanly waits up to 7 s for one more scrape. So the last value of such a run is 0. With rarer scrapes, there is none.
      - record: run:grapevine_state:training
        expr: sum by (run) (grapevine_state{state=~"training|resting"} and count_over_time(grapevine_state[1m]) > 8)

      # NaN before the first round has ended.
      - record: run_peer:grapevine_round_seconds:mean
        expr: |
          sum by (run, peer) (grapevine_round_seconds_sum) / sum by (run, peer) (grapevine_round_seconds_count)

      - record: run_peer:grapevine_samples:rate1m
        expr: sum by (run, peer) (rate(grapevine_samples_total{fate="applied"}[1m]))

      # Seconds of computation for each sample whose gradient was applied. Idle peers have no value, so they do not change the median.
      - record: run_peer:grapevine_sample_seconds:rate1m
        expr: |
          sum by (run, peer) (rate(grapevine_trainer_seconds_total{state="computing"}[1m]))
          / (run_peer:grapevine_samples:rate1m > 0)

      # How many times as long as the median peer of its run a peer needs for a sample. A peer with the value 1 is as fast as most others.
      # The value is also correct if peers do not wait for each other.
      - record: run_peer:grapevine_slowness:ratio_rate1m
        expr: |
          run_peer:grapevine_sample_seconds:rate1m
          / on (run) group_left ()
          quantile by (run) (0.5, run_peer:grapevine_sample_seconds:rate1m)

      # How far the models of neighbours differ: the root mean square over all peers of the run.
      - record: run:grapevine_neighbor_distance:rms1m
        expr: sqrt(avg by (run) (avg_over_time(grapevine_neighbor_distance[1m]) ^ 2))

      - record: run_peer:grapevine_loop_lag_seconds:p99_rate1m
        expr: |
          histogram_quantile(0.99, sum by (run, peer, le) (rate(grapevine_loop_lag_seconds_bucket[1m])))
