"""Writes the picture of the live view in docs/getting-started.md: one frame of a real run with the options of `make run`, as SVG.

python bench/pages/live_picture.py [--at 8] [--out docs/images/live-view.svg]
"""

import argparse
import io
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

from grapevine.launch.forking.forkserver import start_early
from grapevine.monitoring.report.observation import Observation
from grapevine.monitoring.terminal.live import LiveView
from grapevine.options.config import Config, validated
from grapevine.options.sources import from_file
from grapevine.system.event_loop import run_loop
from grapevine.tasks.launch.up import LocalRun
from grapevine.tasks.results import Results
from grapevine.wire.gossip_pb2 import State, StatusReply


class LastFrame(LiveView):
    """The live view of `grapevine up`. It shows nothing, but keeps the last frame for the picture."""

    def __init__(self, config: Config) -> None:
        super().__init__(Console(quiet=True), config)
        self.picture = Console(record=True, width=116, file=io.StringIO(), force_terminal=True, force_interactive=False)

    def show(
        self, curve: Sequence[Observation], statuses: Sequence[StatusReply | None], alone: Sequence[Observation] = ()
    ) -> None:
        super().show(curve, statuses, alone)
        training = [status is not None and status.state == State.STATE_TRAINING for status in statuses]
        if training and all(training):
            self.picture.export_text(clear=True)
            self.picture.print(self._live.renderable)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--at", type=float, default=8.0, help="seconds of training")
    parser.add_argument("--out", type=Path, default=Path("docs/images/live-view.svg"))
    arguments = parser.parse_args()
    start_early()
    options = from_file(Path(__file__).parents[2] / "examples/straggler.toml")
    config = validated({**options, "max_seconds": arguments.at, "metrics_port": -1, "save": "none"})
    frame = LastFrame(config)
    with Results(config, frame) as results:
        run_loop(LocalRun(results, frame).run())
    frame.picture.save_svg(str(arguments.out), title=f"make run, with --max-seconds {arguments.at:g}")
    print(arguments.out)


if __name__ == "__main__":
    main()
