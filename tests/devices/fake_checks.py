"""Checks that the fake device behaves like a GPU. test_checks.py runs this program, because it needs a process of its own."""

import copy
import gc
import io
import time

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from tests.devices import fake

DEVICE = fake.install()


def ones(size: int = 4) -> Tensor:
    return torch.ones(size, device=DEVICE)


def check_tensors_of_the_host_and_of_the_device_do_not_mix() -> None:
    assert torch.accelerator.current_accelerator() == torch.device("fake")
    assert torch.get_device_module("fake").Stream is fake.Stream
    with pytest.raises(TypeError, match="convert fake:0"):
        ones().numpy()
    with pytest.raises(RuntimeError, match="same device"):
        torch.cat([ones(), torch.ones(4)])
    assert (ones() * torch.tensor(2.0))[torch.tensor([0, 1])].tolist() == [2, 2]
    with DEVICE:
        assert torch.zeros(1).device == DEVICE


def check_a_training_has_the_result_of_the_cpu() -> None:
    def train(device: torch.device, is_fused: bool) -> list[float]:
        torch.manual_seed(0)
        layers = nn.Conv1d(1, 4, 3), nn.BatchNorm1d(4), nn.LayerNorm(6), nn.LSTM(6, 3)
        model, x = nn.Sequential(*layers).to(device), torch.randn(8, 1, 8).to(device)
        optimizer, losses = torch.optim.AdamW(model.parameters(), 0.01, fused=is_fused or None), []
        for _ in range(3):
            optimizer.zero_grad()
            (loss := model(x)[0].square().mean()).backward()
            optimizer.step()
            losses.append(loss.item())
        return losses

    for is_fused in (False, True):
        assert train(DEVICE, is_fused) == pytest.approx(train(fake.HOST, is_fused), rel=1e-4)


def check_tensors_can_be_copied_saved_and_loaded() -> None:
    file, original = io.BytesIO(), ones()
    torch.save(original, file)
    file.seek(0)
    copies = [copy.deepcopy(original), torch.load(file)]
    original.zero_()
    assert [(each.device, each.sum().item()) for each in copies] == [(DEVICE, 4)] * 2


def check_the_device_has_its_own_generator() -> None:
    torch.manual_seed(1)
    of_host, first = torch.get_rng_state(), torch.rand(4, device=DEVICE).tolist()
    assert torch.equal(torch.get_rng_state(), of_host)
    assert torch.rand(4, device=DEVICE).tolist() != first
    torch.manual_seed(1)
    assert torch.rand(4, device=DEVICE).tolist() == first


def check_only_a_synchronisation_waits_and_is_counted() -> None:
    fake.places.clear()
    began = time.monotonic()
    fake.work(0.05)
    total = ones().sum()
    assert not fake.places
    assert total.item() == 4
    assert time.monotonic() - began >= 0.05
    fake.current_stream().record_event().synchronize()
    fake.Stream().synchronize()
    assert [(place.partition(":")[0], count) for place, count in fake.places.items()] == [("fake_checks.py", 1)] * 3


def check_the_memory_has_a_limit_and_a_peak() -> None:
    gc.collect()
    fake.counts["peak_bytes"] = used = fake.counts["bytes"]
    fake.settings.max_bytes = used + 6000
    kept = ones(1000)
    with pytest.raises(torch.OutOfMemoryError):
        ones(1000)
    del kept
    assert (fake.counts["bytes"], fake.counts["peak_bytes"]) == (used, used + 4000)


def check_an_output_that_a_kernel_resizes_counts_with_its_size() -> None:
    values = ones(1000)
    for compute in (values.abs, lambda: torch.arange(1000.0, device=DEVICE), lambda: ones().resize_(1000)):
        gc.collect()
        used = fake.counts["bytes"]
        result = compute()
        assert fake.counts["bytes"] == used + 4000
        del result
        assert fake.counts["bytes"] == used


def check_a_plain_loop_with_adamw_holds_16_bytes_per_parameter() -> None:
    gc.collect()
    used = fake.counts["bytes"]
    model = nn.Linear(100, 100, bias=False).to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(2):
        optimizer.zero_grad()
        model(ones(100)).sum().backward()
        assert model.weight.isfinite().all()  # it resizes an output
        optimizer.step()
    assert fake.counts["bytes"] - used == 16 * 100 * 100


def check_only_copies_with_pinned_memory_are_asynchronous() -> None:
    pinned, pageable = torch.empty(8, pin_memory=True)[4:], torch.empty(4)
    assert (pinned.is_pinned(), pageable.is_pinned(), pageable.pin_memory().is_pinned()) == (True, False, True)
    assert pageable.copy_(ones(), non_blocking=True).sum() == 4
    targets = pinned.copy_(ones(), non_blocking=True), ones().to("cpu", non_blocking=True)
    event = fake.current_stream().record_event()
    fake.Stream().synchronize()
    assert torch.cat(targets).isnan().all()
    event.synchronize()
    assert torch.cat(targets).sum() == 8
    assert next(iter(DataLoader(TensorDataset(pageable), pin_memory=True)))[0].is_pinned()


def check_the_source_of_a_running_copy_must_not_change() -> None:
    source = torch.ones(4, pin_memory=True)
    source.to(DEVICE, non_blocking=True)
    source.zero_()
    with pytest.raises(RuntimeError, match="changed the source"):
        fake.synchronize()


def check_a_stream_must_wait_for_the_part_of_a_tensor_that_it_reads() -> None:
    side, (first, second) = fake.Stream(), torch.empty(8, device=DEVICE).chunk(2)
    first.fill_(1)
    side.wait_stream(fake.current_stream())
    written = second.fill_(2)
    with fake.stream(side):
        assert first.sum().item() == 4
        assert written.sum().isnan()
        fake.default_stream().record_event().wait()
        assert written.sum().item() == 8


def check_a_tensor_that_another_stream_uses_needs_record_stream() -> None:
    def use(is_recorded: bool) -> None:
        side, tensor = fake.Stream(), ones()
        side.wait_stream(fake.current_stream())
        with fake.stream(side):
            tensor.sum()
        if is_recorded:
            tensor.record_stream(side)  # type: ignore[arg-type]
        del tensor
        fake.synchronize()

    use(True)
    with pytest.raises(RuntimeError, match="record_stream"):
        use(False)


def check_copies_overlap_with_work_and_with_the_other_direction() -> None:
    """The first event is behind some work, so that the speed of the host does not count."""
    on_device, on_host = ones(400).chunk(4), torch.ones(400, pin_memory=True).chunk(4)
    fake.settings.bytes_per_second = 400 / 0.02
    fake.work(0.5)
    start, ends = fake.current_stream().record_event(fake.Event(enable_timing=True)), []
    fake.work(0.03)
    for target, source in ((on_host[0], on_device[0]), (on_device[1], on_host[1]), (on_host[2], on_device[2])):
        with fake.stream(fake.Stream()):
            start.wait()
            target.copy_(source, non_blocking=True)
            ends.append(fake.current_stream().record_event(fake.Event(enable_timing=True)))
    ends.append(fake.current_stream().record_event(fake.Event(enable_timing=True)))
    assert not ends[0].query()
    with pytest.raises(RuntimeError, match="completed"):
        start.elapsed_time(ends[0])
    fake.synchronize()
    assert [start.elapsed_time(end) for end in ends] == pytest.approx([20, 20, 40, 30], abs=0.01)


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            fake.settings.bytes_per_second = fake.settings.max_bytes = float("inf")
            print("passed", name)
