"""Tests that with `--partition own` nothing but the model or its gradient tells another machine about the data."""

import struct
from pathlib import Path

import pytest

from grapevine.daemon.piece_streams import PREFIX
from grapevine.daemon.run_id_links import PREFIX as OF_RUN_ID
from grapevine.transport.handshake import parse_control
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, RECORDING, recorded
from tests.scripts.machines import Start

#: Its learning rate is 0, so the model says nothing about the data. All samples, results, losses, gradients and momenta are one number.
SECRET = 1234.5
SCRIPT = f"""
import os
import time

import grapevine
import torch
from torch.utils.data import DataLoader
from tests.scripts.programs import open_end

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.ones_(model.weight)
if os.environ["PARTITION"] == "own":
    model.register_buffer("mean_of_data", torch.tensor({SECRET}))
optimizer = torch.optim.SGD(model.parameters(), lr=0.0, momentum=1e-30)
os.listdir(".")
pool, private = [], torch.nn.Module()
private.state_dict = lambda: dict(pool=pool, number={SECRET})
private.load_state_dict = lambda state: None
grapevine.register_state("private", private)
score, step = 0.0, 0
while not os.path.exists(os.environ["END"]):
    for batch in DataLoader(torch.full((32, 1), {SECRET}), 8):
        time.sleep(0.02)
        optimizer.zero_grad()
        model(batch).mean().backward()
        optimizer.step()
        score = batch.mean().item()
        pool = [*pool[-3:], batch + 0]
        open_end.reach(step := step + 1)
"""


def record(machine: Start, tmp_path: Path, script: str, partition: str, algorithm: str) -> dict[str, list[bytes]]:
    """Return what two machines send, of which one is late."""
    words = ["run", *QUIET, "--join", free_address(), "--peers", "2", "--min-peers", "1", "--partition", partition]
    variables = {"RECORD": str(tmp_path / "sent"), "END": str(tmp_path / "end"), "PARTITION": partition}
    sites = []
    for name in ("first", "late"):
        (folder := tmp_path / name).mkdir()
        (folder / "train.py").write_text(script)
        sites.append(
            machine(
                RECORDING,
                *words,
                "--algorithm",
                *algorithm.split(),
                "train.py",
                folder=folder,
                **variables,
            )
        )
        sites[-1].wait_for_step(5)
    sites[0].wait_for_marks("step", 60)  # so that periodic records contain rounds
    (tmp_path / "end").touch()
    for each in sites:
        each.finish()
    return recorded(tmp_path / "sent")


@pytest.mark.processes
@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "dpsgd --mix-gradients"])
def test_only_gradients_and_their_common_moments_leave_a_site(algorithm: str, machine: Start, tmp_path: Path) -> None:
    """The gradient is 3 here. Samples, results, loss, buffer and variables are still the secret."""
    script = SCRIPT.replace("model(batch).mean()", "(model(batch).detach() + 3 * (model.weight - 1)).mean()")
    sent = record(machine, tmp_path, script, "own", algorithm)
    gradients = struct.pack("<f", 3.0), struct.pack("<f", 8 * 3.0)  # a ring weights it by its 8 samples
    found = [any(value in each for each in sent[kind] for value in gradients) for kind in ("vector", "snapshot")]
    assert found == [True, algorithm == "ring-all-reduce"]
    secrets = struct.pack("<f", SECRET), struct.pack("<d", SECRET), str(SECRET).encode(), b"evaluations"
    assert not any(secret in each for messages in sent.values() for each in messages for secret in secrets)


@pytest.mark.processes
@pytest.mark.parametrize("partition", ["own", pytest.param("iid", marks=pytest.mark.nightly)])
def test_only_the_model_leaves_a_machine(partition: str, machine: Start, tmp_path: Path) -> None:
    """With `iid`, the loss and the momentum do leave the machine. That shows that the test can find them."""
    sent = record(machine, tmp_path, SCRIPT, partition, "dpsgd")
    messages = [each for each in map(parse_control, sent["control"]) if each is not None]
    losses = [member.digest.train_loss for each in messages for member in each.members.members]
    has_loss = any(loss == pytest.approx(SECRET) for loss in losses)
    has_momentum = any(struct.pack("<f", SECRET) in each for each in sent["snapshot"])
    assert len(losses) > 0 < len(sent["snapshot"])
    has_score = any(str(SECRET).encode() in each for each in sent["snapshot"])
    has_reads = any(b"evaluations" in each for each in sent["snapshot"])
    assert has_loss == has_momentum == has_score == has_reads == (partition == "iid")
    for name in (b"__main__/pool/3", b"private"):  # a variable and a registered object
        assert any(name in each for each in sent["snapshot"]) == (partition == "iid")
    model = struct.pack("<f", 1.0)
    assert set(sent["vector"]) == {model}
    # Calls, logs and fingerprints would travel as parts. Only the pieces of the final mean do, and the run's random id.
    parts = [each.part.data for each in messages if each.HasField("part") and not each.part.data.startswith(OF_RUN_ID)]
    assert {each[:1] for each in parts} == {PREFIX}
    pieces = {each.partition(b"\n")[2] for each in parts}
    if partition == "iid":  # a slower peer has less weight in the mean
        pieces -= {each for each in pieces if len(each) == 4 and 0 < struct.unpack("<f", each)[0] < 1}
    assert pieces == {b"", model}
    assert not any(
        struct.pack(kind, SECRET) in each for kind in ("<f", "<d") for each in sent["control"] if partition == "own"
    )
