"""Fine-tunes a language model on two standalone peers with the device. A real accelerator gets the pretrained GPT-2."""

import subprocess
import sys

import pytest

from tests.devices.device import IS_FAKE, device_type
from tests.examples.test_examples import ROOT


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(1500)
def test_a_killed_peer_rejoins_and_from_pretrained_loads_a_better_model() -> None:
    """The program checks this. The training lasts long enough for a restart on a busy computer."""
    words = ["bench/full_fine_tuning.py", "--task", "tests.devices.gpt2:OnDevice", "--device", str(device_type())]
    words += ["--tiny", "--seconds", "100"] if IS_FAKE else ["--seconds", "240"]
    done = subprocess.run([sys.executable, *words], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "| peer 1, restarted | 0 |" in done.stdout
