# make run    train with D-PSGD on eight local peers, of which one is a straggler: with Non-blocking SGD, then with a barrier
# make test   ruff, mypy, import contracts and the quick tests, with a real run of each engine; three minutes on two cores
# make test-fast   the same without the real runs
# make test-all    all tests that this host can run; some need root, a Docker engine, or the programs of .ci/install
# make test-docker   test the image and the compose cluster; needs a running Docker engine
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

.PHONY: run test test-fast test-rest test-virtual test-processes test-all lint types types-all contracts unit unit-fast test-docker test-scripts test-clusters test-trackers explore soak soak-script proto docs options api dashboards race agreement study bench-scripts clean

DEMO := $(BIN)/grapevine up --config examples/straggler.toml
run: $(VENV)/run-ready
	@mkdir -p build
	$(DEMO) --report build/non-blocking.json
	@printf '\nFor comparison, the same run with a barrier. Each round now waits for the straggler.\n\n'
	$(DEMO) --report build/barrier.json --closing barrier --save none
	@$(BIN)/python -c 'import json; a, b = (json.load(open(f"build/{run}.json"))["seconds_to_target"] for run in ("non-blocking", "barrier")); \
	  print(f"\nTime to the target loss: {a:.1f} s with Non-blocking SGD, {b:.1f} s with a barrier (speedup {b / a:.1f})")'

# The static checks run beside the tests. On its first run, mypy alone takes a minute.
SIDE_BY_SIDE := --no-print-directory --keep-going --jobs 2
test: $(VENV)/test-ready
	$(MAKE) $(SIDE_BY_SIDE) unit lint types contracts

test-fast: $(VENV)/test-ready
	$(MAKE) $(SIDE_BY_SIDE) unit-fast lint types contracts

# The trackers are installed last, because the frameworks import those that they find.
test-all:
	$(MAKE) --keep-going --jobs 1 $(if $(shell command -v npm),grafana-packages) test types-all test-rest test-virtual test-processes test-scripts test-clusters test-trackers

lint: $(VENV)/test-ready
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

# `types` checks the source, and `types-all` also the tests, benchmarks and examples.
types: TYPED := peer/grapevine topology/grapevine_topology
types types-all: $(VENV)/test-ready
	$(BIN)/mypy $(TYPED)

contracts: $(VENV)/test-ready
	$(BIN)/lint-imports

# Always cache bytecode. Otherwise every process that the tests start recompiles all modules.
unit unit-fast test-rest test-virtual test-processes test-scripts test-clusters test-trackers: export PYTHONDONTWRITEBYTECODE =
QUICK := not (slow or processes or docker or scripts)
unit: $(VENV)/compiled
	$(BIN)/pytest -n 3 -m "$(QUICK) or smoke"

unit-fast: $(VENV)/compiled
	$(BIN)/pytest -n 3 -m "$(QUICK)"

# The slow tests that start no peer as a process, except for those of the next target
SLOW := slow and not (processes or docker or scripts or smoke)
test-rest: $(VENV)/test-ready
	$(BIN)/pytest -m "$(SLOW) and not virtual"

# These never wait, so they need no more workers than cores. The time limit is long, because .ci/run gives them a low priority
test-virtual: $(VENV)/test-ready
	$(BIN)/pytest -n auto --maxprocesses 4 --timeout 900 -m "$(SLOW) and virtual"

# Real runs. Each test starts several peers, so there are few workers; but one more than cores, because the peers often wait
WORKERS ?= 3
test-processes: $(VENV)/test-ready
	$(BIN)/pytest -n $(WORKERS) -m "(processes or docker) and not (scripts or smoke)"

# The next three targets together run each test with the marker `scripts` once. .ci/install names the Debian packages that they need.
CLUSTERS := tests/scripts/launch
TRACKERS := tests/scripts/test_trackers.py
# MARKERS='scripts and not nightly' selects what CI runs for each commit
MARKERS ?= scripts

# Test training scripts of ten other frameworks, and edge cases of `grapevine run`: over an hour. Installs the frameworks.
# TESTS=FILE runs only the tests of one file, and ONLY=WORD those with this word in their name
TESTS ?= tests
test-scripts: $(VENV)/scripts-ready
	$(BIN)/pytest -n $(WORKERS) -m '$(MARKERS)' --ignore $(TRACKERS) --ignore $(CLUSTERS) $(TESTS) -k '$(ONLY)'

# Test `grapevine run` through ssh and under Slurm, in network namespaces: about 10 minutes. It needs root.
# ONLY=WORD runs only the tests with this word in their name
test-clusters: $(VENV)/test-ready
	$(BIN)/pytest -n 2 -m '$(MARKERS)' $(CLUSTERS) -k '$(ONLY)'

# Test --track with the real TensorBoard, Weights & Biases and MLflow. Installs them
test-trackers: $(VENV)/test-ready
	$(PIP) -c constraints.txt -e '.[dev,trackers]'
	$(BIN)/pytest -n 2 -m scripts $(TRACKERS)

# Build the image (minutes the first time) and test clusters of containers
test-docker: $(VENV)/test-ready
	$(BIN)/pytest -n 0 -m docker tests/docker

# Simulate the daemon under random faults until a schedule fails, and print the command that reproduces the failure.
# EXPLORE=--scripts simulates scripts with the default engine instead of tasks
explore: $(VENV)/test-ready
	$(BIN)/python -m tests.virtual --first $$(date +%s)000 $(EXPLORE)

# Ten-minute soak test with real processes: every 15 s, a peer is killed, restarted, paused or disconnected.
soak: $(VENV)/run-ready
	$(BIN)/python bench/soak.py --faults kill restart pause cut

# Soak test of a script on four peers, which also kills all peers twice, then a run without faults. It needs root, and the Debian
# packages iproute2 and prometheus
soak-script: $(VENV)/run-ready
	$(BIN)/python bench/soak_script.py

# Regenerate the protobuf code in peer/grapevine/wire, after a change of the schema in proto/
proto: $(VENV)/test-ready
	PYTHON=$(BIN)/python sh proto/generate.sh

# Build the documentation in build/docs; a broken link is an error
docs: $(VENV)/docs-ready
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going docs build/docs
	@echo build/docs/index.html

# Regenerate docs/reference/options.md, after a change of an option
options: $(VENV)/run-ready
	$(BIN)/python -m bench.pages.options_page
	$(BIN)/python -m bench.pages.plan_tables

# Regenerate docs/reference/api.md, after a change of a public docstring or signature
api: $(VENV)/run-ready
	$(BIN)/python -m bench.pages.api_page
	$(BIN)/python -m bench.pages.patches_page

# Regenerate Grafana's dashboards in docker/grafana/provisioning, after a change of their source in docker/grafana/dashboards
dashboards: $(VENV)/test-ready
	PYTHONPATH=docker/grafana $(BIN)/python -m dashboards

# Install the npm packages for the tests of what the dashboards display. It needs Node.js 26
.PHONY: grafana-packages
grafana-packages: build/grafana/ready
build/grafana/ready: $(addprefix tests/docker/monitoring/grafana/,package.json package-lock.json)
	mkdir -p $(@D)
	cp $^ $(@D)
	cd $(@D) && npm ci --ignore-scripts --no-audit --no-fund
	touch $@

# Benchmark unchanged scripts alone, with `grapevine run` and with torch DDP, for bench/comparisons.md. The host should be otherwise idle
bench-scripts: $(VENV)/run-ready
	$(BIN)/python bench/scripts.py

# Measure the time to a target loss for one machine, torch DDP and Grapevine (docs/reference/results.md); about 15 minutes
race: $(VENV)/run-ready
	$(BIN)/python bench/race.py

# Compare the simulator's predictions with nine real runs.
agreement: $(VENV)/run-ready
	$(BIN)/python bench/agreement.py

# Sweep --chunks, --closing and --in-flight over all straggler scenarios, in the simulator.
study: $(VENV)/run-ready
	$(BIN)/python bench/straggler_study.py

# Python compiles a module when it is first imported. Compiling all of them here would take longer than the download.
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile

$(VENV)/made:
	$(PYTHON) -c 'import sys; sys.exit("grapevine needs Python >= 3.15, this is " + sys.version.split()[0] if sys.version_info < (3, 15) else 0)'
	$(PYTHON) -m venv $(VENV)
	touch $@

$(VENV)/run-ready: pyproject.toml constraints.txt | $(VENV)/made
	$(PIP) -c constraints.txt -e .
	touch $@

$(VENV)/test-ready: pyproject.toml constraints.txt | $(VENV)/made
	$(PIP) -c constraints.txt -e '.[dev]'
	touch $(VENV)/run-ready $@

# Compile the tests and their imports once. Otherwise each worker of pytest would do that in its first run, which also reports the errors.
$(VENV)/compiled: export PYTHONDONTWRITEBYTECODE =
$(VENV)/compiled: $(VENV)/test-ready
	-$(BIN)/python -c 'import pytest, torch._dynamo; pytest.main(["-n", "0", "--collect-only"])' >/dev/null
	touch $@

# torchvision and timm get their own folder, because transformers imports them if it finds them.
$(VENV)/scripts-ready: $(VENV)/test-ready
	$(PIP) -c constraints.txt -e '.[dev,scripts]'
	$(PIP) -c constraints.txt --no-deps --upgrade --target $(VENV)/vision torchvision timm
	touch $@

$(VENV)/docs-ready: pyproject.toml constraints.txt | $(VENV)/made
	$(PIP) -c constraints.txt -e '.[docs]'
	touch $(VENV)/run-ready $@

clean:
	rm -rf $(VENV) build .pytest_cache .mypy_cache .ruff_cache .import_linter_cache

# Run tests/devices on a real accelerator instead of the fake device, then compare the speed with DDP.
# One test downloads GPT-2 and fine-tunes it on two peers, which needs about 8 GB on the device.
.PHONY: test-gpu
test-gpu: $(VENV)/scripts-ready
	TEST_DEVICE=accelerator $(BIN)/pytest -n 0 -m "" tests/devices
	$(BIN)/python bench/devices.py --accelerator
