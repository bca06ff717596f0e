"""Cluster membership, and the failure detection of gossip. No clock, socket, thread or log: time is an argument.

Start reading at records.py. All engines publish records. Loader sharding and the default engine also have their own failure detectors
(shared_batch/heartbeats.py, scripts/forward/protocol/peers.py).

In a large cluster, heartbeats reach only the neighbours (dissemination.py), so the round and statistics of another peer can be
arbitrarily old. Scripts and `shared-batch` need them from all peers. They always flood heartbeats, at an interval that grows with the
cluster.

A new process can replace a lost peer. Two running processes can't have the same id: the second one ends with an error.

**What one peer can decide.** No single peer may spoil the run by an accident. So each field that changes another peer's behaviour needs a
bound or a quorum. A new field needs a row here, which tests/members/test_audit.py checks. None of this stops a peer that lies.

| field of a record | effect on the others | bound or quorum |
|---|---|---|
| `limits` | the end and the schedules | the majority (limits.py), or the parameter server if that has none. In an open run, the host |
| `digest` | its clock sets theirs forward | two peers must be that far, unless there is only one (daemon/run_clock.py) |
| `digest` | its samples restart the peers of an older start | no quarantine; they save first, and check its state |
| `digest` | its `problems` pass its duties to the next peer | only about itself |
| `round` | they skip to it; if it is far, they are behind | none, see below |
| `gives_from` | its model has no weight | only about itself |
| `progress` | extends their waits in a round | to MAX_EXTENSION times `--round-timeout` (gossip/core/progress.py) |
| `is_copying` | extends their wait for the start | only while frames arrive, of a state of bounded size |
| `token` | becomes a part of the run's id | a majority of the first peers, and only while the run has no id |
| `checkpoints`, `start_clock` | the newest one starts the run | same run and model. If it does not load, the next one is used |
| `checkpoints`, `start_clock` | a late, newer one restarts them | loaded, finite, no quarantine; they save first (gossip/core/newest.py) |
| `site_samples` | its share of an epoch | only its own summand, fixed at the start |
| `has_shift` | stops sites with BatchNorm | only those that have measured a shift of their own |
| `reading` | which samples they skip, and where an added peer begins | one share of one order, until its claim ends |
| `update_sizes` | the usual size of an update | the median |
| `anomaly`, `is_unfit` | it judges nothing; in quarantine, its replica is left out | only about itself |
| `validation` | the good checkpoint, and the next validation | only for the run's model (tasks/quorum.py) |
| `best`, `kept` | the best model and the patience | the same. The file is on two hosts, and must match its description |
| `log_head` | the validations that hooks and schedulers get | only those that count; the log of more peers wins (validation_log.py) |
| `is_validating` | they do not validate | until its evaluation counts as hung |
| `loop`, `outcome` | a task's final model | from the run's limit or a validation that counts. The next leader follows after 30 s or more |
| `loop` | the end of a script | stragglers skip up to its last step. Only early stopping outside the quarantine ends all |
| `loop` | the total of `grapevine.Gossip` | a newcomer's only rises, or it is refused. The sites that train keep theirs |
| `loop` | the shards and the rates of scripts | a speed sizes its own shard; outvoted and quarantined sites set no rate |
| `loop` | the step of `grapevine.Gossip` | the highest step outside the quarantine. Its own `step` counts only before the run starts |
| `loop` | the weights of sites | only its own batch size; the weight of a step has a limit |
| `loop` | its `step_seconds` shorten their chunks | only while it advances, and one remains. A ring waits within `--round-timeout` |
| `loop` | stops a site with the same first batches | half of the others, and only in that site's first minute |
| `offer` | the weights after the final mean, such as the best ones | finite, no quarantine, and only in a stage of their own loops |
| `state`, `is_complete` | they stop waiting for it | only about itself. A missing site fails the run, or is named in its result |
| `broken_links`, `extra_links` | the graph | only its own links |
| `stalled_edges` | the run fails | only if its own edges disconnect the graph |
| `proposal` | the members of a ring | all members must propose the same; the epoch grows by at most MAX_EPOCH_STEP |
| `address`, `hostname` | where they connect | only its own slot; the handshake checks the peer |
| `slot`, `process`, `incarnation`, `version`, `revision` | which record is newer | MAX_INCARNATION_STEP; only the operator evicts |
| `watch`, `checksums` | they send more records | a token bucket (budget.py), and the size of the table |
| `screened`, `age_seconds` | only what they show | |

| message | effect on the others | bound or quorum |
|---|---|---|
| CLOSED | ends their round | the closing policy. They keep their unfinished work, and may use an allowance |
| tally | the sample clock, the weights, and the factor of the rate | only its own count and pace; the weight of a step has a limit |
| a slice's `is_short`, `is_unstable`, sizes | the format of one edge | the other end's limits; a wait of at most one step per round |
| `outer_momentum`, `drift_gain` of a slice | the mixing on one edge | the lower value of both ends |
| a model | is mixed | finite, and no outlier (gossip/core/outliers.py) |
| a model, for a peer that is behind | replaces that peer's model | finite, from a healthy peer. Its neighbours check the result again |
| an update | enters all models | its loss and the median size (gossip/robustness/). `shared-batch` has no such check |
| a snapshot | starts a joining peer | from a healthy peer if there is one; bounded size; no NaN in model, optimizer or algorithm |
| a task's final state | is saved with the model | the most trained one, unless it has more tensors with NaN (tasks/final_state.py) |
| a leader's plan and result | the step of `shared-batch` | it has the samples of one machine; a silent leader is replaced |

Round numbers have no quorum, because the fastest peer must set the pace, and the parts of a healed partition need common rounds. A number
comes only from a peer of the same `--run` that has trained that far. So a process that outlives a rollback or a new start under the same
name brings its own model back. Stop it first, or choose a new name.

The task's own code can hang on one peer, for instance in `saved_state`. The others then stop waiting for that peer, and take over its
duties. Its own final save has a deadline (tasks/results.py).
"""
