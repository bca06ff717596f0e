# The image of Grapevine. It has PyTorch's CPU build, unless TORCH_INDEX selects another one. docs/guides/docker.md explains how to build it.
# A tag can point to a new image at any time. docs/guides/docker.md explains how to use a digest instead.
ARG PYTHON_IMAGE=python:3.15-slim

# Local wheels. `--build-context wheels=FOLDER` replaces this empty stage by a folder.
FROM scratch AS wheels

FROM ${PYTHON_IMAGE} AS build
# The package index for PyTorch, for example .../whl/cu130 for CUDA 13.0. If it is empty, PyTorch comes from the same index as all packages.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
ARG PIP_INDEX_URL
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore PIP_CONSTRAINT=/build/constraints.txt
# binutils has `strip`, which makes PyTorch's CPU library 20 % smaller. tini is process 1 of the container: it forwards SIGTERM and reaps
# zombie processes.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends binutils tini && rm -rf /var/lib/apt/lists/*
WORKDIR /build
COPY pyproject.toml constraints.txt ./
# PIP_CONSTRAINT pins all versions to those of constraints.txt, also the versions of the build tools.
# hadolint ignore=DL3013,DL3042
RUN --mount=type=bind,from=wheels,target=/wheels \
    python3 -m venv /opt/venv \
    && /opt/venv/bin/pip install --no-compile --no-deps --find-links /wheels ${TORCH_INDEX:+--index-url "$TORCH_INDEX"} torch \
    && python3 -c "import tomllib; print(*tomllib.load(open('pyproject.toml', 'rb'))['project']['dependencies'], sep='\n')" > requirements.txt \
    && /opt/venv/bin/pip install --no-compile --find-links /wheels -r requirements.txt
COPY docker/slim.py docker/
RUN python3 docker/slim.py /opt/venv
# The data of the built-in task fashion-mnist, 30 MB.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends dataset-fashion-mnist && rm -rf /var/lib/apt/lists/* \
    && cp /usr/share/doc/dataset-fashion-mnist/copyright /usr/share/datasets/fashion-mnist/
COPY LICENSE ./
COPY peer peer
COPY topology topology
RUN /opt/venv/bin/pip install --no-compile --no-deps --target /opt/grapevine . \
    && /opt/venv/bin/pip uninstall -y pip
# Containers have a read-only file system. So these commands compile all Python modules that a run imports.
RUN PYTHONPATH=/opt/grapevine /opt/venv/bin/python -m grapevine up --peers 2 --max-rounds 1 --algorithm matcha \
    && PYTHONPATH=/opt/grapevine /opt/venv/bin/python -c "import grapevine.cli.compare, grapevine.cli.simulate, grapevine.cli.standalone" \
    && python3 -m compileall -q /opt/grapevine

FROM ${PYTHON_IMAGE}
LABEL org.opencontainers.image.title="grapevine" \
      org.opencontainers.image.description="Peer-to-peer training for PyTorch, in which no peer waits for a straggler" \
      org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/opt/grapevine/bin:/opt/venv/bin:$PATH PYTHONPATH=/opt/grapevine \
    PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 HOME=/tmp MPLCONFIGDIR=/tmp/matplotlib
COPY --from=build /usr/bin/tini-static /usr/bin/tini
COPY --from=build /opt/venv /opt/venv
# The builds of PyTorch for GPUs come with Triton. With them, `torch.compile` needs a compiler for C and C++ at run time.
# hadolint ignore=DL3008
RUN if python -c "import importlib.util, sys; sys.exit(not importlib.util.find_spec('triton'))"; then \
        apt-get update && apt-get install -y --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*; \
    fi
COPY --from=build /usr/share/datasets /usr/share/datasets
COPY --from=build /opt/grapevine /opt/grapevine
# A new volume gets the owner of the folder where it is mounted. The peers store the secret of their cluster in /secret.
# A package of the user could hide the name `docker`, so the entry points run under another one.
RUN install -d -o 10001 -g 10001 /data /cache /models /checkpoints /secret /token && ln -s docker /opt/grapevine/grapevine_docker
# Compile what `grapevine run` and the optimizer of a script import.
RUN python -c "import sys; sys.dont_write_bytecode = False; \
import grapevine.scripts.launch.sessions.loop_daemon, grapevine.scripts.launch.sessions.sharing_session, \
grapevine.scripts.script_process, grapevine.scripts.forward.hooks.call_loop, torch._dynamo"
# Additional packages for the user's task or script, separated by spaces. They must fit the installed PyTorch.
ARG PACKAGES
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
ARG PIP_INDEX_URL
# hadolint ignore=DL3013,SC2086
RUN --mount=type=bind,from=wheels,target=/wheels --mount=type=tmpfs,target=/pins \
    set -f && if [ -n "$PACKAGES" ]; then \
        python -c "from importlib.metadata import version; print('torch==' + version('torch'))" > /pins/torch.txt \
        && "$(readlink -f /opt/venv/bin/python)" -m pip --python /opt/venv/bin/python install --no-cache-dir \
            --constraint /pins/torch.txt --find-links /wheels ${TORCH_INDEX:+--extra-index-url "$TORCH_INDEX"} $PACKAGES; \
    fi
COPY docker/join.py docker/task.py docker/script.py docker/supervisor.py docker/ready.sh docker/health.py docker/chaos.py docker/chaos.txt \
    /opt/grapevine/docker/
# A container may run as a user who is not in /etc/passwd. PyTorch then needs USER.
ENV XDG_STATE_HOME=/secret USER=grapevine
USER 10001:10001
WORKDIR /tasks
EXPOSE 7000 9100
ENTRYPOINT ["tini", "--", "grapevine"]
CMD ["--help"]
