"""A real Prometheus that scrapes the peers of a benchmark and evaluates the alerts of docker/prometheus. Debian package: prometheus."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

RULES = Path(__file__).resolve().parents[2] / "docker/prometheus/rules/*.yml"


@contextmanager
def prometheus(
    address: str, targets: Sequence[str], token: str, folder: Path, every: int, host: Sequence[str] = ()
) -> Iterator[Callable[[str], list[dict[str, Any]]]]:
    """Run Prometheus inside a `with` block, and yield a function that returns the series of a query.

    Args:
        address: The address to listen on.
        every: The scrape interval in seconds.
        host: The command prefix that enters its network namespace (see slow_links.py).
    """
    job = {"job_name": "grapevine", "authorization": {"credentials": token}, "static_configs": [{"targets": targets}]}
    config = {
        "global": {"scrape_interval": f"{every}s", "evaluation_interval": f"{every}s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [job],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))

    def series(query: str) -> list[dict[str, Any]]:
        url = f"http://{address}/api/v1/query?{urlencode({'query': query})}"
        fetch = "import sys, urllib.request as r; print(r.build_opener(r.ProxyHandler({})).open(sys.argv[1]).read().decode())"
        reply = subprocess.run([*host, sys.executable, "-c", fetch, url], check=True, capture_output=True, timeout=30)
        return list(json.loads(reply.stdout)["data"]["result"])

    words = [*host, "prometheus", "--config.file=prometheus.yml", f"--web.listen-address={address}"]
    with subprocess.Popen([*words, "--storage.tsdb.path=data", "--log.level=error"], cwd=folder) as server:
        try:
            yield series
        finally:
            server.terminate()
