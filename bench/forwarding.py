"""Compare a cluster with one reachable host with a full mesh: four hosts with links of 100 Mbit/s, and `--compress`.

    python bench/forwarding.py      # three minutes

It needs root, and the Debian packages iproute2, iptables and dataset-fashion-mnist. The host should be otherwise idle.
"""

import signal
import sys
from dataclasses import replace

from support.runs import Run, execute

COMPRESS = Run("`--compress`", "dense.py", "slow links", 4, options="--compress")


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    reference = 0.0
    for name, has_firewalls in ("full mesh", False), ("one reachable host", True):
        if (result := execute(replace(COMPRESS, has_firewalls=has_firewalls), is_quick=False)) is None:
            raise SystemExit(f"{name}: the run failed")
        reference = reference or result["seconds"]
        figures = f"step {result['seconds']:.3f} s, whole command {result['whole']:.0f} s, loss {result['loss']:.4f}"
        print(f"{name}: {figures}, throughput {reference / result['seconds']:.2f} of the full mesh", flush=True)


if __name__ == "__main__":
    main()
