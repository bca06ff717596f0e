# The Prometheus configuration for peers with known addresses. `targets` lists the address and the --metrics-port of each peer.
# These targets are the four peers of this command:
#   grapevine up --peers 4 --metrics-port 9100
# A peer on another host has a target like "10.0.0.1:9100". It needs the read token, which is in ~/.local/state/grapevine/read-token-9100
# on that host. Write it in place of READ_TOKEN in a copy named local.yml, which git ignores. Peers on 127.0.0.1 ignore it.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - rules/*.yml

scrape_configs:
  - job_name: grapevine
    authorization:
      credentials: READ_TOKEN
    static_configs:
      - targets: ["localhost:9100", "localhost:9101", "localhost:9102", "localhost:9103"]
