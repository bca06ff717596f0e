# `GRAPEVINE_ALGORITHM=dpsgd docker compose up` starts a gossip cluster, Prometheus and Grafana.
# docs/guides/docker.md describes all settings.
# Variables with the prefix GRAPEVINE_ are options of `grapevine peer`. Only this file uses the other variables.
name: grapevine

x-logging: &logging
  driver: json-file
  options: {max-size: 10m, max-file: "3"}

# The security settings for all containers.
x-confined: &confined
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  read_only: true
  logging: *logging

# Compose passes a variable of the shell on only if it is listed. These are all options, and the secret.
x-options: &all-options
  GRAPEVINE_ADDRESSES:
  GRAPEVINE_ALGORITHM:
  GRAPEVINE_ALGORITHM_OPTIONS:
  GRAPEVINE_ALPHA:
  GRAPEVINE_BACKUP_WORKERS:
  GRAPEVINE_BASE_K:
  GRAPEVINE_BATCH_SIZE:
  GRAPEVINE_BUDGET:
  GRAPEVINE_CERTIFICATES:
  GRAPEVINE_CHECK_BATCH_NORM:
  GRAPEVINE_CHECKPOINT:
  GRAPEVINE_CHECKPOINT_EVERY:
  GRAPEVINE_CHUNKS:
  GRAPEVINE_CHUNK_SECONDS:
  GRAPEVINE_CLIPPED_GOSSIP:
  GRAPEVINE_CLOSING:
  GRAPEVINE_COMPRESS:
  GRAPEVINE_COMPRESS_RATIO:
  GRAPEVINE_CONSENSUS_STEP:
  GRAPEVINE_DEGREE:
  GRAPEVINE_DEVICE:
  GRAPEVINE_EARLY_STOPPING_PATIENCE:
  GRAPEVINE_EARLY_STOPPING_THRESHOLD:
  GRAPEVINE_EVAL_STEPS:
  GRAPEVINE_EVAL_EVERY:
  GRAPEVINE_EVAL_SAMPLES:
  GRAPEVINE_HEAD:
  GRAPEVINE_HEAD_COMPUTES:
  GRAPEVINE_IN_FLIGHT:
  GRAPEVINE_LISTEN:
  GRAPEVINE_LOCAL_STEPS:
  GRAPEVINE_LOG_FORMAT:
  GRAPEVINE_LOG_LEVEL:
  GRAPEVINE_LR:
  GRAPEVINE_MATCHINGS:
  GRAPEVINE_MAX_ROUNDS:
  GRAPEVINE_MAX_SAMPLES:
  GRAPEVINE_MAX_EPOCHS:
  GRAPEVINE_MAX_SECONDS:
  GRAPEVINE_MAX_STALENESS:
  GRAPEVINE_METRICS_EVAL_EVERY:
  GRAPEVINE_METRICS_PORT:
  GRAPEVINE_MIN_PEERS:
  GRAPEVINE_MIX_GRADIENTS:
  GRAPEVINE_MIX_MOMENTS:
  GRAPEVINE_CORRECT_DRIFT:
  GRAPEVINE_MIXING_ORDER:
  GRAPEVINE_MONITOR:
  GRAPEVINE_MONITOR_MODE:
  GRAPEVINE_OPTIMIZER:
  GRAPEVINE_OUTER_LR:
  GRAPEVINE_OUTER_MOMENTUM:
  GRAPEVINE_PAGE:
  GRAPEVINE_PARTITION:
  GRAPEVINE_PEER:
  GRAPEVINE_PEERS:
  GRAPEVINE_PRESET:
  GRAPEVINE_PROBABILITY:
  GRAPEVINE_QUARANTINE:
  GRAPEVINE_QUORUM:
  GRAPEVINE_RADIUS:
  GRAPEVINE_RANDOM_GRAPH_EVERY:
  GRAPEVINE_REPORT:
  GRAPEVINE_RESUME:
  GRAPEVINE_RESUME_CHANGED:
  GRAPEVINE_ROUND_DEADLINE:
  GRAPEVINE_ROUND_TIMEOUT:
  GRAPEVINE_RUN:
  GRAPEVINE_SCALE_LR:
  GRAPEVINE_SAVE:
  GRAPEVINE_SCENARIO:
  GRAPEVINE_SECRET:
  GRAPEVINE_SECRET_FILE:
  GRAPEVINE_SEED:
  GRAPEVINE_SIMULATE_STALENESS:
  GRAPEVINE_STALENESS_AWARE_LR:
  GRAPEVINE_START_TIMEOUT:
  GRAPEVINE_STRAGGLER:
  GRAPEVINE_TARGET_LOSS:
  GRAPEVINE_TASK:
  GRAPEVINE_TASK_OPTIONS:
  GRAPEVINE_TOPOLOGY:
  GRAPEVINE_TOPOLOGY_OPTIONS:
  GRAPEVINE_TRACING:
  GRAPEVINE_TRACK:
  GRAPEVINE_TRAINER:
  GRAPEVINE_WEIGHTING:
  GRAPEVINE_WHOLE_BATCHES:
  GRAPEVINE_WIRE_DTYPE:

x-peer: &peer
  <<: *confined
  entrypoint: [tini, --, python, -P, -m, grapevine_docker.task, peer, "7000", --config, /etc/grapevine/cluster.toml, --metrics-port, "9100"]
  command: []
  pull_policy: build # so that a change of PACKAGES or of the code takes effect
  env_file: [.env] # for other variables. A misspelled option in this file is an error
  environment: &options
    <<: *all-options
    GRAPEVINE_DATA: &data-path ${GRAPEVINE_DATA:+/data}
    XDG_CACHE_HOME: /cache
    HF_TOKEN: # tokens come from the shell, because git tracks .env
    WANDB_API_KEY:
    PEER_RESTART: &restart ${PEER_RESTART:-unless-stopped}
    METRICS_PORTS: &pages "${METRICS_PORTS:-9100-9163}"
  volumes:
    - {type: bind, source: ./docker/cluster.toml, target: /etc/grapevine/cluster.toml, read_only: true}
    - {type: bind, source: ./docker/demo.toml, target: /etc/grapevine/demo.toml, read_only: true}
    - {type: bind, source: "${TASKS:-./examples}", target: /tasks, read_only: true}
    - &data ${GRAPEVINE_DATA:-task-data}:/data
    - cache:/cache # downloaded datasets and pretrained models
    - models:/models # each peer saves its final model here
    - secret:/secret
    - token:/token # the read token of the metrics, for Prometheus
    - checkpoints:/checkpoints
  tmpfs: ["/tmp:mode=1777,exec"] # it counts toward PEER_MEMORY. torch.compile builds libraries there, and loads them
  shm_size: ${PEER_MEMORY:-256g} # only a bound; unused pages cost nothing
  # Only on loopback. Each peer gets one port of the range, and another one after a restart.
  ports: ["127.0.0.1:${PEER_PORTS:-7000-7063}:7000"]
  healthcheck: &health
    test: [CMD, sh, /opt/grapevine/docker/ready.sh, "127.0.0.1:9100", /readyz] # `up --wait` waits until all peers train
    interval: 10s
    timeout: 61m # the first check waits while the peer loads or copies its model
    retries: 3
    start_period: 5s
    start_interval: 2s
  restart: *restart # docker/supervisor.py keeps a finished run or a lasting error from looping
  stop_grace_period: 1h # the peer exits by its own deadline, which grows with the model

x-script: &script
  <<: *confined
  entrypoint: [tini, --, python, -P, -m, grapevine_docker.script, script, "7000", "9100"]
  command: []
  # docker/script.py needs these capabilities only to switch to the folder's owner, and tini needs KILL to send signals to this user.
  user: "0:0"
  cap_add: [SETUID, SETGID, KILL]
  read_only: false # scripts download models and data to /tmp, which is their home
  pull_policy: build # so that a change of PACKAGES takes effect
  working_dir: /work
  env_file: [.env]
  environment: &script-options
    <<: *all-options # only for a warning, because the options of a script are in SCRIPT
    SCRIPT:
    HF_TOKEN:
    WANDB_API_KEY:
    GRAPEVINE_PEERS: ${GRAPEVINE_PEERS:-4}
    GRAPEVINE_DATA: *data-path
    PEER_RESTART: &script-restart ${PEER_RESTART:-no}
    PEER_CPUS: ${PEER_CPUS:-1}
    METRICS_PORTS: *pages
  volumes:
    - {type: bind, source: "${SCRIPT_FOLDER:-${PWD:-.}}", target: /work, bind: {create_host_path: false}}
    - *data
    - secret:/secret
    - token:/token
  shm_size: ${PEER_MEMORY:-256g}
  networks: {default: {aliases: [peer, script]}} # Prometheus looks for `peer`
  healthcheck:
    <<: *health
    test: [CMD-SHELL, "sh /opt/grapevine/docker/ready.sh $$HOSTNAME:9100"]
  restart: *script-restart # docker/script.py restarts a script after a crash
  stop_grace_period: 15m # for a long step and its checkpoint

services:
  peer:
    <<: *peer
    profiles: [cpu, chaos]
    image: ${PEER_IMAGE:-grapevine:cpu}
    build: &build
      context: .
      dockerfile: docker/Dockerfile
      additional_contexts:
        wheels: ${WHEELS:-./docker/wheels}
      args: &arguments
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim}
        TORCH_INDEX: ${TORCH_INDEX-https://download.pytorch.org/whl/cpu}
        PIP_INDEX_URL:
        PACKAGES:
    deploy: &size
      replicas: ${GRAPEVINE_PEERS:-4}
      resources:
        limits: {cpus: "${PEER_CPUS:-1}", memory: "${PEER_MEMORY:-4g}", pids: 1024}

  # Peers with GPUs. This service replaces the service `peer` (docs/guides/docker.md).
  peer-gpu:
    <<: *peer
    profiles: [gpu]
    image: ${GPU_IMAGE:-grapevine:cuda}
    build:
      <<: *build
      args:
        <<: *arguments
        TORCH_INDEX: ${GPU_TORCH_INDEX-}
    environment:
      <<: *options
      GRAPEVINE_DEVICE: ${GRAPEVINE_DEVICE:-cuda}
    networks: {default: {aliases: [peer]}}
    deploy:
      replicas: ${GRAPEVINE_PEERS:-4}
      resources:
        limits: {cpus: "${PEER_CPUS:-4}", memory: "${PEER_MEMORY:-0}", pids: 1024} # 0: no limit
        reservations:
          devices: [{driver: nvidia, count: all, capabilities: [gpu]}]

  # With the variable SCRIPT, these containers train the user's script. They replace the service `peer`.
  script:
    <<: *script
    profiles: [script-cpu]
    image: ${PEER_IMAGE:-grapevine:cpu}-script
    build: *build
    deploy:
      replicas: ${GRAPEVINE_PEERS:-4}
      resources:
        limits: {cpus: "${PEER_CPUS:-1}", memory: "${PEER_MEMORY:-4g}", pids: 1024}

  # One container with all GPUs. `--local` in SCRIPT starts a process for each of them.
  script-gpu:
    <<: *script
    profiles: [script-gpu]
    image: ${GPU_IMAGE:-grapevine:cuda}-script
    build:
      <<: *build
      args:
        <<: *arguments
        TORCH_INDEX: ${GPU_TORCH_INDEX-}
    environment:
      <<: *script-options
      GRAPEVINE_PEERS: "1"
      PEER_CPUS: ${PEER_CPUS:-0}
    deploy:
      resources:
        limits: {cpus: "${PEER_CPUS:-0}", memory: "${PEER_MEMORY:-0}", pids: 8192}
        reservations:
          devices: [{driver: nvidia, count: all, capabilities: [gpu]}]

  # Gives the web page of each peer a fixed address: http://127.0.0.1:9100 is that of peer 0, the next port that of peer 1, and so on.
  pages:
    <<: *confined
    profiles: [cpu, chaos, gpu, script-cpu, script-gpu]
    image: ${PYTHON_IMAGE:-python:3.15-slim}
    stop_signal: SIGINT # as process 1, Python would ignore SIGTERM
    user: "10001:10001"
    command: [python, -I, -S, /pages.py, *pages, "${COMPOSE_PROJECT_NAME}-peer-", "${COMPOSE_PROJECT_NAME}-peer-gpu-",
              "${COMPOSE_PROJECT_NAME}-script-", "${COMPOSE_PROJECT_NAME}-script-gpu-"]
    volumes:
      - {type: bind, source: ./docker/pages.py, target: /pages.py, read_only: true}
    ports: ["127.0.0.1:${METRICS_PORTS:-9100-9163}:${METRICS_PORTS:-9100-9163}"]
    restart: unless-stopped
    deploy:
      resources:
        limits: {cpus: "0.2", memory: 64m, pids: 16}

  # Injects the faults of docker/chaos.txt into the peers. A CONTAINER WITH THE ENGINE'S SOCKET HAS ROOT ACCESS TO THE HOST. So this
  # service starts only with its own profile.
  chaos:
    <<: *confined
    profiles: [chaos]
    image: ${PEER_IMAGE:-grapevine:cpu}
    entrypoint: [tini, --, python, -I, -S, -u, /opt/grapevine/docker/chaos.py, /etc/grapevine/chaos.txt, --project, "${COMPOSE_PROJECT_NAME}"]
    command: []
    user: "0:0" # only root may use the socket
    network_mode: none
    volumes:
      - {type: bind, source: ./docker/chaos.txt, target: /etc/grapevine/chaos.txt, read_only: true}
      - {type: bind, source: "${DOCKER_SOCKET:-/var/run/docker.sock}", target: /var/run/docker.sock}
    depends_on:
      peer: {condition: service_healthy, required: false}
    restart: "no"
    deploy:
      resources:
        limits: {cpus: "0.2", memory: 64m, pids: 16}

  prometheus:
    <<: *confined
    profiles: [monitoring, chaos, gpu, script-gpu]
    # The tests use this version, which is that of Debian 12.
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v2.42.0}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
      - --storage.tsdb.retention.size=2GB
      # After a restart of the engine, peers have other addresses. Their old series and alerts would otherwise last five minutes.
      - --query.lookback-delta=30s
    volumes:
      - {type: bind, source: ./docker/prometheus, target: /etc/prometheus, read_only: true}
      - prometheus:/prometheus
      - token:/token:ro
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    restart: unless-stopped
    deploy:
      resources:
        limits: {cpus: "1", memory: 512m, pids: 256}

  # Everyone who can reach the port can see the dashboards. There is no login and no administrator account, so there is no password.
  grafana:
    <<: *confined
    profiles: [monitoring, chaos, gpu, script-gpu]
    image: ${GRAFANA_IMAGE:-grafana/grafana:11.6.0}
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_USERS_ALLOW_SIGN_UP: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/${HOME_DASHBOARD:-cluster}.json
      GF_LOG_MODE: console
    volumes:
      - {type: bind, source: ./docker/grafana/provisioning, target: /etc/grafana/provisioning, read_only: true}
      - grafana:/var/lib/grafana
    tmpfs: ["/tmp:size=64m,mode=1777"]
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    restart: unless-stopped
    deploy:
      resources:
        limits: {cpus: "1", memory: 512m, pids: 256}

volumes:
  task-data:
  cache:
  models:
  checkpoints:
  secret:
  token:
  prometheus:
  grafana:
