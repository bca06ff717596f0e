# The `#:` lines above an alert are its runbook. `python bench/pages/metrics_page.py` writes them to docs/reference/alerts.md.
# All alerts have the label `run`, so a dashboard can show those of its run.
groups:
  - name: grapevine-alerts
    rules:
      # The peer has no metrics, but at least one neighbour reports that it has not left the run. The metric `up` can't be used: after a run
      # has ended it would still be 0, and with DNS discovery a dead peer has no `up` at all.
      #: Prometheus could not scrape a peer for 30 s, although the peer has not finished.
      #:
      #: 1. If its neighbours report the peer as alive, check the firewall and `--metrics-port`. The page `/targets` of Prometheus
      #:    shows the error.
      #: 2. Otherwise the peer or its network is down. Look at its log and its [exit code](exit-codes.md). The other peers continue.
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
          runbook: docs/reference/alerts.md#grapevinepeerdown

      # No peer is left that could report the others.
      #: All peers of a run have been gone for a minute, although the run did not finish and was not stopped. A script that ends with
      #: an error or with Ctrl-C counts too. The alert ends after an hour. Look at the logs, the [exit codes](exit-codes.md) and the
      #: network of Prometheus. With `--checkpoint`, start the same command again to continue.
      #:
      #: On a clean exit, a peer waits up to 7 s for Prometheus to scrape its final state. So the alert needs a `scrape_interval` of
      #: about 5 s.
      - alert: GrapevineRunLost
        expr: last_over_time(run:grapevine_state:training[1h]) > 0 unless on (run) grapevine_state
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Run {{ $labels.run }} disappeared
          description: Prometheus reaches none of its peers, and the run did not shut down cleanly.
          runbook: docs/reference/alerts.md#grapevinerunlost

      # A peer is missing in the view of the others. This also detects a peer whose process is in a restart loop.
      #: A peer has been lost for five minutes, or has never started. The others train without it.
      #:
      #: 1. `grapevine top` and the page of any other peer show which one is missing.
      #: 2. If its process is in a restart loop, its log has the reason. See also [GrapevinePeerRefused](#grapevinepeerrefused).
      #: 3. Another host can [join the run](../guides/standalone-peers.md#add-a-host-while-training-runs).
      - alert: GrapevinePeerMissing
        expr: max by (run) (sum by (run, peer) (grapevine_peers{state=~"suspect|absent"})) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Run {{ $labels.run }} trains with fewer peers than planned
          description: 'Peers that have been missing for five minutes: {{ $value }}.'
          runbook: docs/reference/alerts.md#grapevinepeermissing

      # Peers keep retrying the connection. Refusals during a restart end within seconds.
      #: Peers have refused to connect to each other for three minutes. The label `field` has the reason, for instance the name of an
      #: option whose value differs. The log of the refused peer has both values. Give all peers the same options and the same secret,
      #: and start the refused one again. To change an option of the whole run, restart all peers.
      - alert: GrapevinePeerRefused
        expr: sum by (run, field) (increase(grapevine_refused_links_total[2m])) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: Peers of run {{ $labels.run }} refuse to connect to each other
          description: 'The reason is {{ $labels.field }}.'
          runbook: docs/reference/alerts.md#grapevinepeerrefused

      # Compared with the mean length of the earlier rounds. There is none before the first round has ended. A script that has ended or
      # trains outside the cluster reports no steps. On a slow link, the first round of a large model can take hours.
      #: A peer has finished no round for three minutes, and for five times as long as its usual round. Before its first round has
      #: ended, the alert waits for an hour, and for as long as vectors are in transit. With the default algorithm, a round is a step.
      #:
      #: 1. With `--closing barrier`, one straggler or lost peer stops all others. Look for this peer in *Cluster overview*, or use
      #:    `--closing first`.
      #: 2. A script makes no steps while it evaluates or saves its model. If this takes long, change the 180 s of the alert.
      #: 3. A peer also waits for an exchange that has reached `--max-staleness`. Look for a
      #:    [slow edge](../guides/monitoring.md#exchange-rate-and-staleness).
      #: 4. If the peer computes nothing, look at `grapevine status` and at the log of the peer.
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
          runbook: docs/reference/alerts.md#grapevinenoprogress

      # The peer applies the time limits of these four alerts, so they need no `for`.
      #: A peer [computes no gradients](../guides/monitoring.md#health), although it may still follow the rounds of the others.
      #:
      #: 1. If it compiles its model or its script validates, wait. To allow more time, raise `--round-timeout`; scripts have it only
      #:    with gossip.
      #: 2. Otherwise check its data source and its device. Then stop it with SIGTERM, and repeat its command.
      - alert: GrapevineTrainerHung
        expr: max by (run, peer) (grapevine_unhealthy{reason="trainer_hung"}) > 0
        labels:
          severity: critical
        annotations:
          summary: The trainer of peer {{ $labels.peer }} of run {{ $labels.run }} hangs
          description: A pass or a step has taken longer than --round-timeout. The peer contributes no gradients.
          runbook: docs/reference/alerts.md#grapevinetrainerhung

      #: A peer's evaluation [does not advance](../guides/monitoring.md#health), so its results are stale. Training continues. Check
      #: the data source and `Task.evaluate`.
      - alert: GrapevineEvaluationHung
        expr: max by (run, peer) (grapevine_unhealthy{reason="evaluation_hung"}) > 0
        labels:
          severity: warning
        annotations:
          summary: The evaluation of peer {{ $labels.peer }} of run {{ $labels.run }} hangs
          description: A batch of the evaluation has taken longer than --round-timeout.
          runbook: docs/reference/alerts.md#grapevineevaluationhung

      #: A peer could not write its last checkpoint. Its log and the page give the error. Free some space or make the folder writable;
      #: the peer tries again at each interval. A restart before that may lose the training since the last checkpoint, whose age is
      #: `grapevine_checkpoint_age_seconds`.
      - alert: GrapevineCheckpointFailed
        expr: max by (run, peer) (grapevine_unhealthy{reason="checkpoint_failed"}) > 0
        labels:
          severity: critical
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} can't write checkpoints
          description: Training continues. Repair the disk before you restart the peer.
          runbook: docs/reference/alerts.md#grapevinecheckpointfailed

      #: No checkpoint was written for four intervals, and for at least 60 s, usually because a network file system does not answer.
      #: Training continues. Repair the mount before you restart the peer.
      - alert: GrapevineCheckpointOld
        expr: max by (run, peer) (grapevine_unhealthy{reason="checkpoint_old"}) > 0
        labels:
          severity: critical
        annotations:
          summary: The checkpoint of peer {{ $labels.peer }} of run {{ $labels.run }} is too old
          description: A write hangs, or the peer has trained for four intervals without a checkpoint.
          runbook: docs/reference/alerts.md#grapevinecheckpointold

      # The peer can't reach its neighbours, or they refuse its model.
      #: A peer has trained alone for a minute, because all its exchanges with neighbours failed. With a script or the default
      #: algorithm, it lost its connection to all other peers: check the network, and that they are running. With other algorithms, the
      #: metric `grapevine_neighbor_missed_payloads_total` has the reason:
      #:
      #: 1. `link_down`, `suspect`, `deadline`: the neighbours can't be reached. Check the network.
      #: 2. `outlier`, `corrupt`: the neighbours refuse the model of the peer. After a restart, it copies the model of a neighbour.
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
          runbook: docs/reference/alerts.md#grapevinepeeralone

      # Prometheus reaches a peer that its neighbours have lost. This also detects groups of peers that train without each other.
      #: The network has been partitioned for two minutes: Prometheus reaches peers that cannot reach each other. Each partition trains
      #: separately. Check the network and the firewalls between the hosts. The page of each peer shows which ones it has lost.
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
          runbook: docs/reference/alerts.md#grapevinerunsplit

      # A script whose weights differ first copies those of the others, and then takes part again.
      #: A peer has contributed nothing for a minute, because it
      #: [does not match the others or left the cluster](../guides/monitoring.md#a-script). Its output, the page and `grapevine top`
      #: give the reason. Restart it with the same script, options and data as the others.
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
          runbook: docs/reference/alerts.md#grapevinescriptleftout

      # A peer that is cut off lacks all other sites, so its view counts only if there is no other one.
      #: In federated training (`--partition own`), a site has been [missing](../guides/monitoring.md#missing-sites) for 30 s, so the
      #: model is forgetting its data. The page shows the cause. Repair the network, or start this site again with the same command,
      #: well before the training ends.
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
          runbook: docs/reference/alerts.md#grapevinesitemissing

      #: A peer's updates or optimizer settings differ greatly from those of the others. The page and `grapevine top` give the reason.
      #: The cause may be a fault or unusual data. A quarantined peer's updates are scaled down;
      #: [fix or evict it](../guides/faulty-peers.md) if it is faulty. If the verdict is `disputed`, the model may be damaged.
      - alert: GrapevineFaultyPeer
        expr: max by (run, peer, verdict, reason) (grapevine_faulty) > 0
        labels:
          severity: critical
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} is {{ $labels.verdict }}
          description: 'It differs from the other peers (reason: {{ $labels.reason }}). The cause may be a fault or unusual data.'
          runbook: docs/reference/alerts.md#grapevinefaultypeer

      # The distance always grows in the first minutes, so the alert compares it with its value five minutes earlier. The second condition
      # detects NaN, which is not equal to itself. With long steps, the first rounds last longer than that, so they do not count.
      #: The peers' models are diverging: the consensus distance doubled within five minutes after the first 30 rounds, or is NaN.
      #:
      #: 1. If many exchanges fail, repair the network. If an edge has
      #:    [become slow](../guides/monitoring.md#exchange-rate-and-staleness), the distance settles at a higher level, and the alert
      #:    ends.
      #: 2. If the loss grows as well, lower `--lr`.
      #: 3. With `--wire-dtype int8` or `top-k`, lower `--consensus-step`.
      #: 4. If the data is strongly non-IID, use a `--topology` with more neighbours.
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
          runbook: docs/reference/alerts.md#grapevineconsensusdistancegrows

      #: A peer needs more than twice as long for a sample as most others. With the default options, it gets smaller shards of the
      #: batches, so the others don't wait for it. Check whether other programs are using its host.
      - alert: GrapevineStraggler
        expr: run_peer:grapevine_slowness:ratio_rate1m > 2
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} is a straggler
          description: It needs {{ $value | humanize }} times as long for a sample as the median peer.
          runbook: docs/reference/alerts.md#grapevinestraggler

      #: A peer responds slowly, because its event loop is busy. Run fewer peers on the host. If PyTorch uses all cores, set
      #: `OMP_NUM_THREADS` to a lower number.
      - alert: GrapevineLoopLag
        expr: run_peer:grapevine_loop_lag_seconds:p99_rate1m > 0.1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The event loop of peer {{ $labels.peer }} of run {{ $labels.run }} is late
          description: 1 % of its timers are late by {{ $value | humanizeDuration }} or more.
          runbook: docs/reference/alerts.md#grapevinelooplag

      #: A peer dropped a gradient with NaN or infinite values. After ten such gradients in a row, the peer stops.
      #:
      #: 1. If only one peer has the alert, look for a damaged sample or broken hardware.
      #: 2. If all peers have it, lower `--lr`, and check the loss function for values such as log 0.
      - alert: GrapevineNonfiniteChunks
        expr: sum by (run, peer) (increase(grapevine_chunks_total{fate="nonfinite"}[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: Peer {{ $labels.peer }} of run {{ $labels.run }} discards gradients with NaN or infinity
          description: 'The loss or the gradient was NaN or infinite. Micro-batches discarded in the last five minutes: {{ $value | printf "%.0f" }}.'
          runbook: docs/reference/alerts.md#grapevinenonfinitechunks
