# make run    eight peers train the digits on this machine while peer 0 is four times slower, and one machine alone beside them
# make test   ruff, mypy, import contracts, generated code, pytest
# make test-fast   the same without the tests marked slow or processes
# make test-docker   the image and the compose cluster on the Docker engine that answers
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

.PHONY: run test test-fast lint types contracts unit unit-fast test-docker test-scripts test-clusters test-trackers explore soak soak-script proto docs options api dashboards race agreement study laboratory bench-goals bench-scripts bench-relay clean

run: $(VENV)/run-ready
	$(BIN)/grapevine up --peers 8 --straggler 0=4x --batch-size 64 --lr 0.3 --chunk-seconds 0.1 --target-loss 0.1 --alone

test: lint types contracts unit

test-fast: lint types contracts unit-fast

lint: $(VENV)/test-ready
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

# The `type: ignore` comments fit the torch of constraints.txt, which does not exist for Python 3.15.
types: $(VENV)/test-ready
	$(BIN)/mypy $$($(BIN)/python -c 'import sys; print("--no-warn-unused-ignores" * (sys.version_info >= (3, 15)))')

contracts: $(VENV)/test-ready
	$(BIN)/lint-imports

# bytecode is written whatever the environment says: else each of the many processes that tests start compiles all modules anew
unit unit-fast test-scripts test-clusters test-trackers: export PYTHONDONTWRITEBYTECODE =
unit: $(VENV)/test-ready
	$(BIN)/pytest

unit-fast: $(VENV)/test-ready
	$(BIN)/pytest -m "not slow and not processes and not scripts"

# The next three targets together run each test with the marker `scripts` once. .ci/install names the Debian packages that they need.
CLUSTERS := tests/launch
TRACKERS := tests/script/test_trackers.py

# training scripts of ten other frameworks, and rare situations of `grapevine run`: about 20 minutes. Installs the frameworks.
# TESTS=FILE runs only the tests of one file, and ONLY=WORD those with this word in their name
TESTS ?= tests
test-scripts: $(VENV)/scripts-ready
	$(BIN)/pytest -n 3 -m scripts --ignore $(TRACKERS) --ignore $(CLUSTERS) $(TESTS) -k '$(ONLY)'

# `grapevine run` through ssh and under Slurm, in network namespaces: about 10 minutes. It needs root.
# ONLY=WORD runs only the tests with this word in their name
test-clusters: $(VENV)/test-ready
	$(BIN)/pytest -n 2 -m scripts $(CLUSTERS) -k '$(ONLY)'

# --track with the real TensorBoard, Weights & Biases and MLflow. Installs them
test-trackers: $(VENV)/test-ready
	$(PIP) -c constraints.txt -e '.[dev,trackers]'
	$(BIN)/pytest -n 2 -m scripts $(TRACKERS)

# builds the image (minutes the first time) and starts clusters of containers
test-docker: $(VENV)/test-ready
	$(BIN)/pytest -n 0 -m docker tests/docker

# the daemon under random faults in virtual time, until a schedule fails; it prints the command that repeats the failure.
# EXPLORE=--scripts simulates scripts with the default engine instead of tasks
explore: $(VENV)/test-ready
	$(BIN)/python -m tests.virtual --first $$(date +%s)000 $(EXPLORE)

# real processes that are killed, restarted, paused and cut off for ten minutes, one every 15 s
soak: $(VENV)/run-ready
	$(BIN)/python bench/soak.py --faults kill restart pause cut

# a script on four peers with such faults, and twice all of them are killed; then the same without faults. It needs root, and the Debian
# packages iproute2 and prometheus
soak-script: $(VENV)/run-ready
	$(BIN)/python bench/soak_script.py

# the generated wire code in peer/grapevine/wire, after a change of the schema in proto/
proto: $(VENV)/test-ready
	PYTHON=$(BIN)/python sh proto/generate.sh

# the site of the documentation, in build/docs; a broken link is an error
docs: $(VENV)/docs-ready
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going docs build/docs
	@echo build/docs/index.html

# docs/reference/options.md, after a change of an option
options: $(VENV)/run-ready
	$(BIN)/python -m bench.pages.options_page

# docs/reference/api.md, after a change of a public docstring or signature
api: $(VENV)/run-ready
	$(BIN)/python -m bench.pages.api_page

# Grafana's dashboards in docker/grafana/provisioning, after a change of their source in docker/grafana/dashboards
dashboards: $(VENV)/test-ready
	PYTHONPATH=docker/grafana $(BIN)/python -m dashboards

# unchanged scripts alone, with `grapevine run` and with torch DDP: the first tables of docs/reference/results.md; about an hour on a machine
# that does nothing else. It needs the Debian package dataset-fashion-mnist
bench-scripts: $(VENV)/scripts-ready
	$(BIN)/python bench/scripts.py

# the goals for speed and quality beside their baselines. GOALS has the options of bench/goals.py.
# It needs root, and the Debian packages iproute2 and dataset-fashion-mnist
bench-goals: $(VENV)/scripts-ready
	$(BIN)/python bench/goals.py $(GOALS)

# the race of docs/reference/results.md: one machine alone, torch DDP and Grapevine; about 10 minutes
race: $(VENV)/run-ready
	$(BIN)/python bench/race.py

# predicted by the simulator against measured: nine real runs
agreement: $(VENV)/run-ready
	$(BIN)/python bench/agreement.py

# chunks, closing and in-flight rule over all scenarios, in virtual time
study: $(VENV)/run-ready
	$(BIN)/python bench/straggler_study.py

# all algorithms, in virtual time: the table of docs/reference/results.md
laboratory: $(VENV)/run-ready
	$(BIN)/python bench/laboratory.py

# relay against one machine alone, blocking all-reduce and D-PSGD, in virtual time; finished runs are kept, because it takes long.
# It needs the Debian package dataset-fashion-mnist, or the folder of its files: bench/relay.py --data FOLDER
bench-relay: $(VENV)/run-ready
	$(BIN)/python bench/relay.py

# Python compiles a module when it is first imported. Compiling all of them here would take longer than the download.
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile

$(VENV)/made:
	$(PYTHON) -c 'import sys; sys.exit("grapevine needs Python >= 3.11, this is " + sys.version.split()[0] if sys.version_info < (3, 11) else 0)'
	$(PYTHON) -m venv $(VENV)
	touch $@

$(VENV)/run-ready: pyproject.toml constraints.txt | $(VENV)/made
	$(PIP) -c constraints.txt -e .
	touch $@

$(VENV)/test-ready: pyproject.toml constraints.txt | $(VENV)/made
	$(PIP) -c constraints.txt -e '.[dev]'
	touch $(VENV)/run-ready $@

$(VENV)/scripts-ready: $(VENV)/test-ready
	$(PIP) -c constraints.txt -e '.[dev,scripts]'
	touch $@

$(VENV)/docs-ready: pyproject.toml constraints.txt | $(VENV)/made
	$(PIP) -c constraints.txt -e '.[docs]'
	touch $(VENV)/run-ready $@

clean:
	rm -rf $(VENV) build .pytest_cache .mypy_cache .ruff_cache .import_linter_cache

# the tests of tests/devices on the accelerator that torch finds, instead of the fake device; then the speed beside DDP
.PHONY: test-gpu
test-gpu: $(VENV)/test-ready
	TEST_DEVICE=accelerator $(BIN)/pytest -n 0 -m "" tests/devices
	$(BIN)/python bench/devices.py --accelerator

# The tests that depend on versions, in two environments: Python 3.11 with the lowest versions that pyproject.toml allows, and the newest
# Python with the newest torch that is tested. uv installs them, and downloads a Python that is not on the PATH.
# VERSIONS=newest selects one. SHORT=1 runs only the tests that CI runs. UV_TORCH_BACKEND=cpu avoids the several GB of the CUDA build
VERSIONS ?= oldest newest
# frames, bytecode, pathlib, start methods, private names of torch, and one script that resumes
SHORT_TESTS := test_python_versions or test_counters or test_loop_end or test_reads or test_folders or pruned_by or test_seeds \
  or without_the_function_of_torch or resumed_script_decides
# all quick tests, and each engine with real processes
MORE_TESTS := not (slow or processes) or files_of_a_late_machine or local_processes_share or run_resumes_with_more \
  or two_training_loops or two_copies_share_the_batches or trains_alone_with_one or traceback_of_python or test_divided
VERSIONED := $(if $(SHORT),,$(addprefix tests/,channel checkpoints options security topology training transport)) tests/script tests/system \
  -k '$(SHORT_TESTS)$(if $(SHORT),, or $(MORE_TESTS))'
# old packages use what their newest dependencies deprecate
FOR_oldest := -W ignore::DeprecationWarning
UV := build/uv/bin/uv --quiet --cache-dir build/uv/cache
NEWEST_TORCH = $(shell sed -n 's/^OLDEST, NEWEST = .*"\(.*\)"$$/\1/p' peer/grapevine/system/torch_internals.py)
.PHONY: test-versions
test-versions build/newest/ready: export PYTHONDONTWRITEBYTECODE =
test-versions: $(VERSIONS:%=build/%/ready)
	failed=0; $(foreach each,$(VERSIONS),TEST_SKIPS= build/$(each)/bin/pytest -n 2 $(FOR_$(each)) $(VERSIONED) || failed=1;) exit $$failed

build/uv/ready:
	$(PYTHON) -m venv build/uv
	build/uv/bin/python -m pip install --quiet --disable-pip-version-check -c constraints.txt uv
	touch $@

build/oldest/ready: pyproject.toml | build/uv/ready
	$(UV) venv --clear --python 3.11 $(@D)
	$(UV) pip install --python $(@D) --resolution lowest-direct -e .
	$(UV) pip install --python $(@D) -e '.[tests]'
	touch $@

# The import compiles torch once, instead of in each worker of pytest.
build/newest/ready: pyproject.toml constraints.txt | build/uv/ready
	$(UV) venv --clear --python 3.15 $(@D)
	$(UV) pip install --python $(@D) -c constraints.txt -e '.[tests]' 'torch==$(NEWEST_TORCH).*'
	$(@D)/bin/python -c 'import grapevine.script.cluster, torch._dynamo'
	touch $@
