# Tests the rules of Prometheus with example metrics. To run them: promtool test rules tests/docker/monitoring/rules.test.yml
rule_files:
  - ../../../docker/prometheus/rules/recording.yml
  - ../../../docker/prometheus/rules/alerts.yml

evaluation_interval: 5s
# Alerts use the series that the recording rules compute. So these rules come first; otherwise an alert would use outdated values.
group_eval_order: [grapevine-recording, grapevine-alerts]

tests:
  - name: peer 1 dies, peer 2 leaves the run, and Prometheus can't reach peer 3
    interval: 5s
    input_series:
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x60
      - series: grapevine_state{run="a",peer="1",state="training",instance="h:1"}
        values: 1x11 stale
      - series: grapevine_state{run="a",peer="2",state="training",instance="h:2"}
        values: 1x11 stale
      - series: grapevine_state{run="a",peer="3",state="training",instance="h:3"}
        values: 1x11 stale
      # Peer 0 reports the states of its neighbours. Peer 1 does not answer any more after one minute, peer 2 leaves the run, and peer 3 continues.
      - series: grapevine_neighbor_state{run="a",peer="0",neighbor="1",state="alive",instance="h:0"}
        values: 1x12 0x48
      - series: grapevine_neighbor_state{run="a",peer="0",neighbor="1",state="suspect",instance="h:0"}
        values: 0x12 1x48
      - series: grapevine_neighbor_state{run="a",peer="0",neighbor="2",state="alive",instance="h:0"}
        values: 1x11 0x49
      - series: grapevine_neighbor_state{run="a",peer="0",neighbor="2",state="left",instance="h:0"}
        values: 0x11 1x49
      - series: grapevine_neighbor_state{run="a",peer="0",neighbor="3",state="alive",instance="h:0"}
        values: 1x60
    alert_rule_test:
      - eval_time: 50s
        alertname: GrapevinePeerDown
        exp_alerts: []
      - eval_time: 85s # peer 1 has been down for only 25 s
        alertname: GrapevinePeerDown
        exp_alerts: []
      - eval_time: 95s
        alertname: GrapevinePeerDown
        exp_alerts:
          - exp_labels: {severity: critical, run: a, peer: "1"}
            exp_annotations:
              summary: Peer 1 of run a is down
              description: Prometheus cannot reach it, and it has not left the run according to its neighbours.
              runbook: docs/reference/alerts.md#grapevinepeerdown
          - exp_labels: {severity: critical, run: a, peer: "3"}
            exp_annotations:
              summary: Peer 3 of run a is down
              description: Prometheus cannot reach it, and it has not left the run according to its neighbours.
              runbook: docs/reference/alerts.md#grapevinepeerdown

  - name: run a crashes, and run b finishes after one of its peers has crashed; run c finishes between two rare scrapes
    interval: 5s
    input_series:
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x20 stale
      - series: grapevine_state{run="b",peer="0",state="training",instance="h:1"}
        values: 1x19 0 stale
      - series: grapevine_state{run="b",peer="1",state="training",instance="h:2"}
        values: 1x15 stale
      - series: grapevine_state{run="c",peer="0",state="training",instance="h:3"}
        values: 1 _x2 1 _x2 1 _x2 1 _x2 1 _x2 1 _x2 1 _x2 stale
    promql_expr_test:
      - expr: run:grapevine_state:training{run="b"}
        eval_time: 1m
        exp_samples:
          - {labels: 'run:grapevine_state:training{run="b"}', value: 2}
    alert_rule_test:
      - eval_time: 150s
        alertname: GrapevineRunLost
        exp_alerts: []
      - eval_time: 3m
        alertname: GrapevineRunLost
        exp_alerts:
          - exp_labels: {severity: critical, run: a}
            exp_annotations:
              summary: Run a disappeared
              description: Prometheus reaches none of its peers, and the run did not shut down cleanly.
              runbook: docs/reference/alerts.md#grapevinerunlost

  - name: no alert for a peer that returns within half a minute, or for a run that ends
    interval: 5s
    input_series:
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x30 stale
      - series: grapevine_state{run="a",peer="1",state="training",instance="h:1"}
        values: 1x10 stale _x3 1x15 stale
      - series: grapevine_neighbor_state{run="a",peer="0",neighbor="1",state="suspect",instance="h:0"}
        values: 0x10 1x4 0x16 stale
      - series: grapevine_neighbor_state{run="a",peer="0",neighbor="1",state="alive",instance="h:0"}
        values: 1x10 0x4 1x16 stale
    alert_rule_test:
      - eval_time: 75s
        alertname: GrapevinePeerDown
        exp_alerts: []
      - eval_time: 5m
        alertname: GrapevinePeerDown
        exp_alerts: []

  - name: peer 0 finishes no more rounds; peer 1 has long rounds, peer 2 has finished the run, and peer 3 rests
    interval: 5s
    input_series:
      - series: grapevine_round_seconds_sum{run="a",peer="0",instance="h:0"}
        values: 0+5x24 120x96
      - series: grapevine_round_seconds_count{run="a",peer="0",instance="h:0"}
        values: 0+10x24 240x96
      - series: grapevine_round_age_seconds{run="a",peer="0",instance="h:0"}
        values: 0x24 0+5x96
      - series: grapevine_round_seconds_sum{run="a",peer="1",instance="h:1"}
        values: 0x30 152x90
      - series: grapevine_round_seconds_count{run="a",peer="1",instance="h:1"}
        values: 0x30 1x90
      - series: grapevine_round_age_seconds{run="a",peer="1",instance="h:1"}
        values: 0+5x30 0+5x90
      - series: grapevine_round_seconds_sum{run="a",peer="2",instance="h:2"}
        values: 100x120
      - series: grapevine_round_seconds_count{run="a",peer="2",instance="h:2"}
        values: 100x120
      - series: grapevine_round_age_seconds{run="a",peer="2",instance="h:2"}
        values: 500x120
      - series: grapevine_round_seconds_sum{run="a",peer="3",instance="h:3"}
        values: 100x120
      - series: grapevine_round_seconds_count{run="a",peer="3",instance="h:3"}
        values: 100x120
      - series: grapevine_round_age_seconds{run="a",peer="3",instance="h:3"}
        values: 500x120
      - series: grapevine_rounds_total{run="a",peer="0",reason="word",instance="h:0"}
        values: 0+10x24 240x96
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x120
      - series: grapevine_state{run="a",peer="1",state="training",instance="h:1"}
        values: 1x120
      - series: grapevine_state{run="a",peer="2",state="training",instance="h:2"}
        values: 0x120
      - series: grapevine_state{run="a",peer="3",state="training",instance="h:3"}
        values: 0x120
      - series: grapevine_state{run="a",peer="3",state="resting",instance="h:3"}
        values: 1x120
    promql_expr_test:
      - expr: run_peer:grapevine_rounds:rate1m
        eval_time: 90s
        exp_samples:
          - labels: run_peer:grapevine_rounds:rate1m{run="a",peer="0"}
            value: 2
      - expr: run_peer:grapevine_round_seconds:mean{peer="0"}
        eval_time: 90s
        exp_samples:
          - labels: run_peer:grapevine_round_seconds:mean{run="a",peer="0"}
            value: 0.5
    alert_rule_test:
      - eval_time: 5m # the last round of peer 0 ended after 2m5s
        alertname: GrapevineNoProgress
        exp_alerts: []
      - eval_time: 8m
        alertname: GrapevineNoProgress
        exp_alerts:
          - exp_labels: {severity: critical, run: a, peer: "0"}
            exp_annotations:
              summary: Peer 0 of run a makes no progress
              description: Its state is training, but its last round or step ended 5m 55s ago.
              runbook: docs/reference/alerts.md#grapevinenoprogress

  - name: a long transfer in the first round, and a growing distance in the first long rounds, cause no alert
    interval: 15s
    input_series:
      - series: grapevine_round_age_seconds{run="a",peer="0",instance="h:0"}
        values: 0+15x280
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x280
      - series: grapevine_neighbor_received_bytes_total{run="a",peer="0",neighbor="1",instance="h:0"}
        values: 0+37500000x280
      - series: grapevine_round_seconds_count{run="b",peer="0",instance="h:1"}
        values: 0+0.25x40
      - series: grapevine_neighbor_distance{run="b",peer="0",instance="h:1"}
        values: 1+1x40
    alert_rule_test:
      - eval_time: 62m
        alertname: GrapevineNoProgress
        exp_alerts: []
      - eval_time: 8m
        alertname: GrapevineConsensusDistanceGrows
        exp_alerts: []

  - name: a peer that never finishes its first round causes an alert after an hour
    interval: 1m
    input_series:
      - series: grapevine_round_seconds_sum{run="a",peer="0",instance="h:0"}
        values: 0x70
      - series: grapevine_round_seconds_count{run="a",peer="0",instance="h:0"}
        values: 0x70
      - series: grapevine_round_age_seconds{run="a",peer="0",instance="h:0"}
        values: 0+60x70
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x70
    alert_rule_test:
      - eval_time: 59m
        alertname: GrapevineNoProgress
        exp_alerts: []
      - eval_time: 62m
        alertname: GrapevineNoProgress
        exp_alerts:
          - exp_labels: {severity: critical, run: a, peer: "0"}
            exp_annotations:
              summary: Peer 0 of run a makes no progress
              description: Its state is training, but its last round or step ended 1h 2m 0s ago.
              runbook: docs/reference/alerts.md#grapevinenoprogress

  - name: the peers of run a refuse peer 1 for ever, because it has another learning rate; in run b, a peer restarts once
    interval: 5s
    input_series:
      - series: grapevine_refused_links_total{run="a",peer="0",field="--lr",instance="h:0"}
        values: 0x11 1+0.2x120
      - series: grapevine_peers{run="a",peer="0",state="suspect",instance="h:0"}
        values: 0x11 1x120
      - series: grapevine_peers{run="a",peer="0",state="alive",instance="h:0"}
        values: 3x11 2x120
      - series: grapevine_refused_links_total{run="b",peer="0",field="duplicate",instance="h:1"}
        values: 0x11 4x120
      - series: grapevine_peers{run="b",peer="0",state="suspect",instance="h:1"}
        values: 0x11 1x10 0x110
      - series: grapevine_peers{run="b",peer="0",state="absent",instance="h:1"}
        values: 0x131
    alert_rule_test:
      - eval_time: 3m55s
        alertname: GrapevinePeerRefused
        exp_alerts: []
      - eval_time: 4m30s
        alertname: GrapevinePeerRefused
        exp_alerts:
          - exp_labels: {severity: warning, run: a, field: "--lr"}
            exp_annotations:
              summary: Peers of run a refuse to connect to each other
              description: The reason is --lr.
              runbook: docs/reference/alerts.md#grapevinepeerrefused
      - eval_time: 5m50s
        alertname: GrapevinePeerMissing
        exp_alerts: []
      - eval_time: 6m10s
        alertname: GrapevinePeerMissing
        exp_alerts:
          - exp_labels: {severity: warning, run: a}
            exp_annotations:
              summary: Run a trains with fewer peers than planned
              description: 'Peers that have been missing for five minutes: 1.'
              runbook: docs/reference/alerts.md#grapevinepeermissing

  - name: peer 0 trains alone for a minute, peer 1 only for half a minute; peer 2 has finished the run
    interval: 5s
    input_series:
      - series: grapevine_rounds_alone{run="a",peer="0",instance="h:0"}
        values: 0x12 1+2x36
      - series: grapevine_rounds_alone{run="a",peer="1",instance="h:1"}
        values: 0x12 10x6 0x30
      - series: grapevine_rounds_alone{run="a",peer="2",instance="h:2"}
        values: 10x48
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x48
      - series: grapevine_state{run="a",peer="1",state="training",instance="h:1"}
        values: 1x48
      - series: grapevine_state{run="a",peer="2",state="training",instance="h:2"}
        values: 0x48
    alert_rule_test:
      - eval_time: 2m # the peer trains alone since 1m15s, but the alert fires only after a minute
        alertname: GrapevinePeerAlone
        exp_alerts: []
      - eval_time: 2m20s
        alertname: GrapevinePeerAlone
        exp_alerts:
          - exp_labels: {severity: critical, run: a, peer: "0"}
            exp_annotations:
              summary: Peer 0 of run a trains alone
              description: It has exchanged nothing in its last 31 rounds or steps, so the other peers do not receive its work.
              runbook: docs/reference/alerts.md#grapevinepeeralone

  - name: the consensus distance of run a grows without end, that of run b only in its first minute, and that of run c is NaN
    interval: 5s
    input_series:
      - series: grapevine_neighbor_distance{run="a",peer="0",instance="h:0"}
        values: 3x59 3+0.3x120
      - series: grapevine_neighbor_distance{run="a",peer="1",instance="h:1"}
        values: 4x59 4+0.4x120
      - series: grapevine_neighbor_distance{run="b",peer="0",instance="h:2"}
        values: 0+0.5x12 6x168
      - series: grapevine_neighbor_distance{run="c",peer="0",instance="h:3"}
        values: 1x83 NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN
    promql_expr_test:
      - expr: run:grapevine_neighbor_distance:rms1m{run="a"}
        eval_time: 4m
        exp_samples:
          - labels: run:grapevine_neighbor_distance:rms1m{run="a"}
            value: 3.5355339059327378 # sqrt((9 + 16) / 2)
    alert_rule_test:
      - eval_time: 5m
        alertname: GrapevineConsensusDistanceGrows
        exp_alerts: []
      - eval_time: 10m
        alertname: GrapevineConsensusDistanceGrows
        exp_alerts:
          - exp_labels: {severity: warning, run: a}
            exp_annotations:
              summary: The models of run a diverge from each other
              description: "The consensus distance is 22.63. It has more than doubled in five minutes, or it is not a number."
              runbook: docs/reference/alerts.md#grapevineconsensusdistancegrows
          - exp_labels: {severity: warning, run: c}
            exp_annotations:
              summary: The models of run c diverge from each other
              description: "The consensus distance is NaN. It has more than doubled in five minutes, or it is not a number."
              runbook: docs/reference/alerts.md#grapevineconsensusdistancegrows

  - name: peer 0 needs four times as long for a sample as the three other peers
    interval: 5s
    input_series:
      - series: grapevine_trainer_seconds_total{run="a",peer="0",state="computing",instance="h:0"}
        values: 0+5x60
      - series: grapevine_trainer_seconds_total{run="a",peer="1",state="computing",instance="h:1"}
        values: 0+4x60
      - series: grapevine_trainer_seconds_total{run="a",peer="2",state="computing",instance="h:2"}
        values: 0+4x60
      - series: grapevine_trainer_seconds_total{run="a",peer="3",state="computing",instance="h:3"}
        values: 0+5x60
      - series: grapevine_trainer_seconds_total{run="a",peer="1",state="idle",instance="h:1"}
        values: 0+1x60
      - series: grapevine_samples_total{run="a",peer="0",fate="applied",instance="h:0"}
        values: 0+50x60
      - series: grapevine_samples_total{run="a",peer="1",fate="applied",instance="h:1"}
        values: 0+160x60
      - series: grapevine_samples_total{run="a",peer="2",fate="applied",instance="h:2"}
        values: 0+160x60
      - series: grapevine_samples_total{run="a",peer="2",fate="redone",instance="h:2"}
        values: 0+999x60
      - series: grapevine_samples_total{run="a",peer="3",fate="applied",instance="h:3"}
        values: 0+200x60
    promql_expr_test:
      - expr: run_peer:grapevine_samples:rate1m{peer="2"}
        eval_time: 2m
        exp_samples:
          - labels: run_peer:grapevine_samples:rate1m{run="a",peer="2"}
            value: 32
      - expr: run_peer:grapevine_sample_seconds:rate1m{peer="0"}
        eval_time: 2m
        exp_samples:
          - labels: run_peer:grapevine_sample_seconds:rate1m{run="a",peer="0"}
            value: 0.1
      - expr: run_peer:grapevine_slowness:ratio_rate1m
        eval_time: 2m
        exp_samples:
          - labels: run_peer:grapevine_slowness:ratio_rate1m{run="a",peer="0"}
            value: 4
          - labels: run_peer:grapevine_slowness:ratio_rate1m{run="a",peer="1"}
            value: 1
          - labels: run_peer:grapevine_slowness:ratio_rate1m{run="a",peer="2"}
            value: 1
          - labels: run_peer:grapevine_slowness:ratio_rate1m{run="a",peer="3"}
            value: 1
    alert_rule_test:
      - eval_time: 55s
        alertname: GrapevineStraggler
        exp_alerts: []
      - eval_time: 2m
        alertname: GrapevineStraggler
        exp_alerts:
          - exp_labels: {severity: warning, run: a, peer: "0"}
            exp_annotations:
              summary: Peer 0 of run a is a straggler
              description: It needs 4 times as long for a sample as the median peer.
              runbook: docs/reference/alerts.md#grapevinestraggler

  - name: no alert for a run in which all peers are equally slow
    interval: 5s
    input_series:
      - series: grapevine_trainer_seconds_total{run="b",peer="0",state="computing",instance="h:0"}
        values: 0+5x60
      - series: grapevine_trainer_seconds_total{run="b",peer="1",state="computing",instance="h:1"}
        values: 0+5x60
      - series: grapevine_samples_total{run="b",peer="0",fate="applied",instance="h:0"}
        values: 0+1x60
      - series: grapevine_samples_total{run="b",peer="1",fate="applied",instance="h:1"}
        values: 0+1x60
    alert_rule_test:
      - eval_time: 4m
        alertname: GrapevineStraggler
        exp_alerts: []

  - name: the event loop of peer 0 is sometimes late, that of peer 1 is not
    interval: 5s
    input_series:
      - series: grapevine_loop_lag_seconds_bucket{run="a",peer="0",le="0.01",instance="h:0"}
        values: 0+45x60
      - series: grapevine_loop_lag_seconds_bucket{run="a",peer="0",le="0.1",instance="h:0"}
        values: 0+45x60
      - series: grapevine_loop_lag_seconds_bucket{run="a",peer="0",le="0.25",instance="h:0"}
        values: 0+50x60
      - series: grapevine_loop_lag_seconds_bucket{run="a",peer="0",le="+Inf",instance="h:0"}
        values: 0+50x60
      - series: grapevine_loop_lag_seconds_bucket{run="a",peer="1",le="0.01",instance="h:1"}
        values: 0+50x60
      - series: grapevine_loop_lag_seconds_bucket{run="a",peer="1",le="+Inf",instance="h:1"}
        values: 0+50x60
    promql_expr_test:
      - expr: round(run_peer:grapevine_loop_lag_seconds:p99_rate1m, 0.0001)
        eval_time: 3m
        exp_samples:
          - labels: '{run="a",peer="0"}'
            value: 0.235 # 0.1 + 0.15 * (0.99 - 0.9) / 0.1
          - labels: '{run="a",peer="1"}'
            value: 0.0099
    alert_rule_test:
      - eval_time: 55s
        alertname: GrapevineLoopLag
        exp_alerts: []
      - eval_time: 3m
        alertname: GrapevineLoopLag
        exp_alerts:
          - exp_labels: {severity: warning, run: a, peer: "0"}
            exp_annotations:
              summary: The event loop of peer 0 of run a is late
              description: 1 % of its timers are late by 235ms or more.
              runbook: docs/reference/alerts.md#grapevinelooplag

  - name: peer 0 discards one gradient
    interval: 5s
    input_series:
      - series: grapevine_chunks_total{run="a",peer="0",fate="nonfinite",instance="h:0"}
        values: 0x23 1x120
      - series: grapevine_chunks_total{run="a",peer="0",fate="finished",instance="h:0"}
        values: 0+8x143
      - series: grapevine_chunks_total{run="a",peer="1",fate="nonfinite",instance="h:1"}
        values: 0x143
    alert_rule_test:
      - eval_time: 115s
        alertname: GrapevineNonfiniteChunks
        exp_alerts: []
      - eval_time: 2m5s
        alertname: GrapevineNonfiniteChunks
        exp_alerts:
          - exp_labels: {severity: warning, run: a, peer: "0"}
            exp_annotations:
              summary: Peer 0 of run a discards gradients with NaN or infinity
              description: 'The loss or the gradient was NaN or infinite. Micro-batches discarded in the last five minutes: 1.'
              runbook: docs/reference/alerts.md#grapevinenonfinitechunks
      - eval_time: 8m
        alertname: GrapevineNonfiniteChunks
        exp_alerts: []

  - name: the network between peers 0 and 1 of run a is broken for four minutes; peer 1 of run b is dead, and then starts again
    interval: 5s
    input_series:
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x120
      - series: grapevine_state{run="a",peer="1",state="training",instance="h:1"}
        values: 1x120
      - series: grapevine_neighbor_state{run="a",peer="0",neighbor="1",state="suspect",instance="h:0"}
        values: 1x48 0x72
      - series: grapevine_neighbor_state{run="a",peer="1",neighbor="0",state="suspect",instance="h:1"}
        values: 1x48 0x72
      - series: grapevine_neighbor_state{run="b",peer="0",neighbor="1",state="suspect",instance="h:2"}
        values: 1x120
      - series: grapevine_state{run="b",peer="1",state="training",instance="h:3"}
        values: _x5 0x115
    alert_rule_test:
      - eval_time: 100s
        alertname: GrapevineRunSplit
        exp_alerts: []
      - eval_time: 3m
        alertname: GrapevineRunSplit
        exp_alerts:
          - exp_labels: {severity: critical, run: a}
            exp_annotations:
              summary: Peers of run a can't reach each other
              description: 'Peers that are still training, but unreachable from a neighbour: 2.'
              runbook: docs/reference/alerts.md#grapevinerunsplit
      - eval_time: 250s
        alertname: GrapevineRunSplit
        exp_alerts: []

  - name: the script of peer 0 differs and reports no more steps, until it is restarted; that of peer 1 differs until it has copied the weights
    interval: 5s
    input_series:
      - series: grapevine_script_state{run="a",peer="0",state="differs",instance="h:0"}
        values: 1x60 0x60
      - series: grapevine_script_info{run="a",peer="0",host="alice",device="cpu",instance="h:0"}
        values: 1x120
      - series: grapevine_state{run="a",peer="0",state="training",instance="h:0"}
        values: 1x120
      - series: grapevine_round_seconds_sum{run="a",peer="0",instance="h:0"}
        values: 1x120
      - series: grapevine_round_seconds_count{run="a",peer="0",instance="h:0"}
        values: 1x120
      - series: grapevine_round_age_seconds{run="a",peer="0",instance="h:0"}
        values: 0+5x60 0x60
      - series: grapevine_script_state{run="a",peer="1",state="differs",instance="h:1"}
        values: 0x40 1x8 0x72
      - series: grapevine_script_info{run="a",peer="1",host="bob",device="cpu",instance="h:1"}
        values: 1x120
    alert_rule_test:
      - eval_time: 4m
        alertname: GrapevineScriptLeftOut
        exp_alerts:
          - exp_labels: {severity: warning, run: a, peer: "0", host: alice}
            exp_annotations:
              summary: Peer 0 of run a on alice contributes nothing
              description: It does not match the other peers, or had to leave the cluster. Its output and the web page give the reason.
              runbook: docs/reference/alerts.md#grapevinescriptleftout
      - eval_time: 4m
        alertname: GrapevineNoProgress
        exp_alerts: []
      - eval_time: 310s
        alertname: GrapevineScriptLeftOut
        exp_alerts: []

  - name: for two minutes, site 2 of run a is cut off, and one of the two sites of run b is down
    interval: 5s
    input_series:
      - series: grapevine_script_site_absence_seconds{run="a",peer="0",site="0"}
        values: 0x37
      - series: grapevine_script_site_absence_seconds{run="a",peer="0",site="2"}
        values: 0+5x24 0x12
      - series: grapevine_script_site_absence_seconds{run="a",peer="2",site="0"}
        values: 0+5x24 0x12
      - series: grapevine_script_site_absence_seconds{run="a",peer="2",site="2"}
        values: 0x37
      - series: grapevine_script_state{run="a",peer="0",state="cut_off"}
        values: 0x37
      - series: grapevine_script_state{run="a",peer="2",state="cut_off"}
        values: 1x24 0x12
      - series: grapevine_script_site_absence_seconds{run="b",peer="0",site="1"}
        values: 0+5x24 0x12
      - series: grapevine_script_state{run="b",peer="0",state="cut_off"}
        values: 1x24 0x12
    alert_rule_test:
      - eval_time: 20s
        alertname: GrapevineSiteMissing
        exp_alerts: []
      - eval_time: 90s
        alertname: GrapevineSiteMissing
        exp_alerts:
          - exp_labels: {severity: critical, run: a, site: "2"}
            exp_annotations:
              summary: Run a trains without the data of peer 2
              description: The site has been missing for 1m 30s. The model forgets its data unless it rejoins.
              runbook: docs/reference/alerts.md#grapevinesitemissing
          - exp_labels: {severity: critical, run: b, site: "1"}
            exp_annotations:
              summary: Run b trains without the data of peer 1
              description: The site has been missing for 1m 30s. The model forgets its data unless it rejoins.
              runbook: docs/reference/alerts.md#grapevinesitemissing
      - eval_time: 130s
        alertname: GrapevineSiteMissing
        exp_alerts: []

  - name: each health problem has its own alert until the peer recovers
    interval: 5s
    input_series:
      - series: grapevine_unhealthy{run="a",peer="0",reason="trainer_hung"}
        values: 0x4 1x4 0x4
      - series: grapevine_unhealthy{run="a",peer="1",reason="evaluation_hung"}
        values: 0x4 1x4 0x4
      - series: grapevine_unhealthy{run="a",peer="2",reason="checkpoint_failed"}
        values: 0x4 1x4 0x4
      - series: grapevine_unhealthy{run="a",peer="3",reason="checkpoint_old"}
        values: 0x4 1x4 0x4
    alert_rule_test:
      - eval_time: 30s
        alertname: GrapevineTrainerHung
        exp_alerts:
          - exp_labels: {severity: critical, run: a, peer: "0"}
            exp_annotations:
              summary: The trainer of peer 0 of run a hangs
              description: A pass or a step has taken longer than --round-timeout. The peer contributes no gradients.
              runbook: docs/reference/alerts.md#grapevinetrainerhung
      - eval_time: 60s
        alertname: GrapevineTrainerHung
        exp_alerts: []
      - eval_time: 30s
        alertname: GrapevineEvaluationHung
        exp_alerts:
          - exp_labels: {severity: warning, run: a, peer: "1"}
            exp_annotations:
              summary: The evaluation of peer 1 of run a hangs
              description: A batch of the evaluation has taken longer than --round-timeout.
              runbook: docs/reference/alerts.md#grapevineevaluationhung
      - eval_time: 60s
        alertname: GrapevineEvaluationHung
        exp_alerts: []
      - eval_time: 30s
        alertname: GrapevineCheckpointFailed
        exp_alerts:
          - exp_labels: {severity: critical, run: a, peer: "2"}
            exp_annotations:
              summary: Peer 2 of run a can't write checkpoints
              description: Training continues. Repair the disk before you restart the peer.
              runbook: docs/reference/alerts.md#grapevinecheckpointfailed
      - eval_time: 60s
        alertname: GrapevineCheckpointFailed
        exp_alerts: []
      - eval_time: 30s
        alertname: GrapevineCheckpointOld
        exp_alerts:
          - exp_labels: {severity: critical, run: a, peer: "3"}
            exp_annotations:
              summary: The checkpoint of peer 3 of run a is too old
              description: A write hangs, or the peer has trained for four intervals without a checkpoint.
              runbook: docs/reference/alerts.md#grapevinecheckpointold
      - eval_time: 60s
        alertname: GrapevineCheckpointOld
        exp_alerts: []

  - name: a faulty peer is named until it is cleared
    interval: 5s
    input_series:
      - series: grapevine_faulty{run="a",peer="1",verdict="none",reason="none"}
        values: 0x4 stale _x4 0x4
      - series: grapevine_faulty{run="a",peer="1",verdict="quarantined",reason="gradient"}
        values: _x5 1x4 stale
    alert_rule_test:
      - eval_time: 20s
        alertname: GrapevineFaultyPeer
        exp_alerts: []
      - eval_time: 30s
        alertname: GrapevineFaultyPeer
        exp_alerts:
          - exp_labels: {severity: critical, run: a, peer: "1", verdict: quarantined, reason: gradient}
            exp_annotations:
              summary: Peer 1 of run a is quarantined
              description: 'It differs from the other peers (reason: gradient). The cause may be a fault or unusual data.'
              runbook: docs/reference/alerts.md#grapevinefaultypeer
      - eval_time: 60s
        alertname: GrapevineFaultyPeer
        exp_alerts: []
