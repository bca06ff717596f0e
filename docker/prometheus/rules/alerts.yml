# docs/guides/monitoring.md explains each alert and what to do. All alerts have the label `run`, so a dashboard can show those of its run.
groups:
  - name: grapevine-alerts
    rules:
      # The peer has no metrics, but at least one neighbour reports that it has not left the run. The metric `up` can't be used: after a run
      # has ended it would still be 0, and with DNS discovery a dead peer has no `up` at all.
      - alert: GrapevinePeerDown
        expr: |
          max by (run, peer) (
            label_replace(grapevine_neighbor_state{state=~"alive|suspect"} == 1, "peer", "$1", "neighbor", "(.*)")
          )
          unless on (run, peer) grapevine_state
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} is down
          description: Prometheus cannot reach it, and it has not left the run according to its neighbours.
          runbook: docs/guides/monitoring.md#grapevinepeerdown

      # No peer is left that could report the others.
      - alert: GrapevineRunLost
        expr: last_over_time(run:grapevine_state:training[1h]) > 0 unless on (run) grapevine_state
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Run {{ $labels.run }} disappeared
          description: Prometheus reaches none of its peers, and the run did not shut down cleanly.
          runbook: docs/guides/monitoring.md#grapevinerunlost

      # A peer is missing in the view of the others. This also detects a peer whose process is in a restart loop.
      - alert: GrapevinePeerMissing
        expr: max by (run) (sum by (run, peer) (grapevine_peers{state=~"suspect|absent"})) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Run {{ $labels.run }} trains with fewer peers than planned
          description: 'Peers that have been missing for five minutes: {{ $value }}.'
          runbook: docs/guides/monitoring.md#grapevinepeermissing

      # Peers keep retrying the connection. Refusals during a restart end within seconds.
      - alert: GrapevinePeerRefused
        expr: sum by (run, field) (increase(grapevine_refused_links_total[2m])) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: Peers of run {{ $labels.run }} refuse to connect to each other
          description: 'The reason is {{ $labels.field }}.'
          runbook: docs/guides/monitoring.md#grapevinepeerrefused

      # Compared with the mean length of the earlier rounds. There is none before the first round has ended. A script that has ended or
      # trains outside the cluster reports no steps. On a slow link, the first round of a large model can take hours.
      - alert: GrapevineNoProgress
        expr: |
          (
            sum by (run, peer) (grapevine_round_age_seconds) > 5 * run_peer:grapevine_round_seconds:mean > 0
            or sum by (run, peer) (grapevine_round_age_seconds) > 3600 unless run_peer:grapevine_round_seconds:mean > 0
            unless on (run) max by (run) (rate(grapevine_neighbor_received_bytes_total[5m])) > 1e5
          ) > 180
          and on (run, peer) grapevine_state{state="training"} == 1
          unless on (run, peer) grapevine_script_state{state=~"ended|differs|left_out"} == 1
        labels:
          severity: critical
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} makes no progress
          description: Its state is training, but its last round or step ended {{ $value | humanizeDuration }} ago.
          runbook: docs/guides/monitoring.md#grapevinenoprogress

      # The peer applies the time limits of these four alerts, so they need no `for`.
      - alert: GrapevineTrainerHung
        expr: max by (run, peer) (grapevine_unhealthy{reason="trainer_hung"}) > 0
        labels:
          severity: critical
        annotations:
          summary: The trainer of peer {{ $labels.peer }} of run {{ $labels.run }} hangs
          description: A pass or a step has taken longer than --round-timeout. The peer contributes no gradients.
          runbook: docs/guides/monitoring.md#grapevinetrainerhung

      - alert: GrapevineEvaluationHung
        expr: max by (run, peer) (grapevine_unhealthy{reason="evaluation_hung"}) > 0
        labels:
          severity: warning
        annotations:
          summary: The evaluation of peer {{ $labels.peer }} of run {{ $labels.run }} hangs
          description: A batch of the evaluation has taken longer than --round-timeout.
          runbook: docs/guides/monitoring.md#grapevineevaluationhung

      - alert: GrapevineCheckpointFailed
        expr: max by (run, peer) (grapevine_unhealthy{reason="checkpoint_failed"}) > 0
        labels:
          severity: critical
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} can't write checkpoints
          description: Training continues. Repair the disk before you restart the peer.
          runbook: docs/guides/monitoring.md#grapevinecheckpointfailed

      - alert: GrapevineCheckpointOld
        expr: max by (run, peer) (grapevine_unhealthy{reason="checkpoint_old"}) > 0
        labels:
          severity: critical
        annotations:
          summary: The checkpoint of peer {{ $labels.peer }} of run {{ $labels.run }} is too old
          description: A write hangs, or the peer has trained for four intervals without a checkpoint.
          runbook: docs/guides/monitoring.md#grapevinecheckpointold

      # The peer can't reach its neighbours, or they refuse its model.
      - alert: GrapevinePeerAlone
        expr: |
          max by (run, peer) (grapevine_rounds_alone) >= 5
          and on (run, peer) grapevine_state{state="training"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} trains alone
          description: It has exchanged nothing in its last {{ $value }} rounds or steps, so the other peers do not receive its work.
          runbook: docs/guides/monitoring.md#grapevinepeeralone

      # Prometheus reaches a peer that its neighbours have lost. This also detects groups of peers that train without each other.
      - alert: GrapevineRunSplit
        expr: |
          count by (run) (
            max by (run, peer) (
              label_replace(grapevine_neighbor_state{state="suspect"} == 1, "peer", "$1", "neighbor", "(.*)")
            )
            and on (run, peer) grapevine_state{state=~"training|resting"} == 1
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Peers of run {{ $labels.run }} can't reach each other
          description: 'Peers that are still training, but unreachable from a neighbour: {{ $value }}.'
          runbook: docs/guides/monitoring.md#grapevinerunsplit

      # A script whose weights differ first copies those of the others, and then takes part again.
      - alert: GrapevineScriptLeftOut
        expr: |
          max by (run, peer) (grapevine_script_state{state=~"differs|left_out"} == 1)
          * on (run, peer) group_left (host) topk by (run, peer) (1, grapevine_script_info)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} on {{ $labels.host }} contributes nothing
          description: It does not match the other peers, or had to leave the cluster. Its output and the web page give the reason.
          runbook: docs/guides/monitoring.md#grapevinescriptleftout

      # A peer that is cut off lacks all other sites, so its view counts only if there is no other one.
      - alert: GrapevineSiteMissing
        expr: |
          (
            max by (run, site) (
              grapevine_script_site_absence_seconds unless on (run, peer) grapevine_script_state{state="cut_off"} == 1
            )
            or max by (run, site) (grapevine_script_site_absence_seconds)
          ) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Run {{ $labels.run }} trains without the data of peer {{ $labels.site }}
          description: The site has been missing for {{ $value | humanizeDuration }}. The model forgets its data unless it rejoins.
          runbook: docs/guides/monitoring.md#grapevinesitemissing

      - alert: GrapevineFaultyPeer
        expr: max by (run, peer, verdict, reason) (grapevine_faulty) > 0
        labels:
          severity: critical
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} is {{ $labels.verdict }}
          description: 'It differs from the other peers (reason: {{ $labels.reason }}). The cause may be a fault or unusual data.'
          runbook: docs/guides/monitoring.md#grapevinefaultypeer

      # The distance always grows in the first minutes, so the alert compares it with its value five minutes earlier. The second condition
      # detects NaN, which is not equal to itself. With long steps, the first rounds last longer than that, so they do not count.
      - alert: GrapevineConsensusDistanceGrows
        expr: |
          run:grapevine_neighbor_distance:rms1m > 2 * run:grapevine_neighbor_distance:rms1m offset 5m
          unless on (run) max by (run) (grapevine_round_seconds_count) < 30
          or run:grapevine_neighbor_distance:rms1m != run:grapevine_neighbor_distance:rms1m
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The models of run {{ $labels.run }} diverge from each other
          description: "The consensus distance is {{ $value | humanize }}. It has more than doubled in five minutes, or it is not a number."
          runbook: docs/guides/monitoring.md#grapevineconsensusdistancegrows

      - alert: GrapevineStraggler
        expr: run_peer:grapevine_slowness:ratio_rate1m > 2
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} is a straggler
          description: It needs {{ $value | humanize }} times as long for a sample as the median peer.
          runbook: docs/guides/monitoring.md#grapevinestraggler

      - alert: GrapevineLoopLag
        expr: run_peer:grapevine_loop_lag_seconds:p99_rate1m > 0.1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The event loop of peer {{ $labels.peer }} of run {{ $labels.run }} is late
          description: 1 % of its timers are late by {{ $value | humanizeDuration }} or more.
          runbook: docs/guides/monitoring.md#grapevinelooplag

      - alert: GrapevineNonfiniteChunks
        expr: sum by (run, peer) (increase(grapevine_chunks_total{fate="nonfinite"}[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} discards gradients with NaN or infinity
          description: 'The loss or the gradient was NaN or infinite. Micro-batches discarded in the last five minutes: {{ $value | printf "%.0f" }}.'
          runbook: docs/guides/monitoring.md#grapevinenonfinitechunks
