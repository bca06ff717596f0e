"""Run examples/sites.py on an emulated accelerator, and print its accuracy as JSON. Other arguments are those of the example.

grapevine run --local 4 --partition own bench/workloads/sites.py --site {peer} --sample-ms 0.1 --slowness 1 4 1 1
"""

import argparse
import json
import runpy
import sys
import time
from pathlib import Path

from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "sites.py"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--script", default=str(EXAMPLE), help="a changed copy of the example")
    parser.add_argument("--site", type=int)
    parser.add_argument("--sample-ms", type=float, default=0.0, help="a sleep for each sample of the training")
    parser.add_argument("--slowness", type=float, nargs="+", default=[1.0], help="slowdown factor of each site")
    given, others = parser.parse_known_args()
    seconds = given.sample_ms / 1000 * given.slowness[(given.site or 0) % len(given.slowness)]

    def sleep(module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if isinstance(module, nn.Sequential) and module.training:
            time.sleep(seconds * len(inputs[0]))

    register_module_forward_pre_hook(sleep)
    sys.argv[1:] = others if given.site is None else [*others, "--site", str(given.site)]
    names = runpy.run_path(given.script)
    model_bytes = sum(each.nbytes for each in names["model"].state_dict().values())
    print(json.dumps({"accuracy": round(names["accuracy"], 4), "model_bytes": model_bytes}), flush=True)


if __name__ == "__main__":
    main()
