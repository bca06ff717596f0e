"""Fine-tunes DistilGPT-2 on two sites with `grapevine.Gossip`. Under torchrun, a site shards the model with FSDP2.

pip install sotu transformers
grapevine secret cluster.secret    # copy it to both sites
export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1    # for restarts of gloo groups
torchrun --nproc-per-node 2 --max-restarts 3 -m examples.torchrun_site --address alice:7000    # on alice
python -m examples.torchrun_site --address alice:7000                                          # on bob

Without --address, a site trains alone. The first start downloads the model from Hugging Face (350 MB). Each site saves the result, and
`AutoModelForCausalLM.from_pretrained("tuned")` loads it. The text is from the presidents' messages to Congress.
"""

import argparse
import contextlib
import os

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM, AutoTokenizer

import grapevine
from examples.presidents import message_files

MODEL = "distilbert/distilgpt2"
TOKENS, BATCH_PER_RANK = 32, 4


def passages(source: str, years: range) -> torch.Tensor:
    """Return the messages of these years as tokens [n, TOKENS]."""
    text = " ".join(file.read_text() for file in message_files() if int(file.name[:4]) in years)
    tokens = AutoTokenizer.from_pretrained(source)(" ".join(text.split()), verbose=False).input_ids
    return torch.tensor(tokens).unfold(0, TOKENS, TOKENS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--address", help="HOST:PORT of the first site")
    parser.add_argument("--secret-file", default="cluster.secret")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--lr", type=float, default=1e-4)
    parser.add_argument("--save", default="tuned")
    given = parser.parse_args()

    has_gpu, is_group = torch.cuda.is_available(), "RANK" in os.environ
    device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0))) if has_gpu else torch.device("cpu")
    if has_gpu:
        torch.cuda.set_device(device)
    model = AutoModelForCausalLM.from_pretrained(given.model, use_cache=False).train()
    if is_group:
        dist.init_process_group("nccl" if has_gpu else "gloo")
        for block in model.transformer.h:
            fully_shard(block)
        fully_shard(model)
    model.to(device)
    rank, data = dist.get_rank() if is_group else 0, passages(given.model, range(1830, 1840))
    optimizer = torch.optim.AdamW(model.parameters(), given.lr, fused=True)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, given.steps)

    options = {"peers": 2, "preset": "wan", "secret_file": given.secret_file}
    gossip = given.address and grapevine.Gossip(model, optimizer, given.address, scheduler=scheduler, **options)
    with gossip or contextlib.nullcontext():
        torch.manual_seed((gossip.seed if gossip else 0) + rank)
        for step in gossip.steps(given.steps) if gossip else range(given.steps):
            batch = data[torch.randint(len(data), (BATCH_PER_RANK,))].to(device)
            loss = model(batch, labels=batch).loss
            loss.backward()
            if gossip:
                gossip.log_loss(loss)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if rank == 0:
                print(f"step {step}: loss {loss.item():.3f}", flush=True)

    weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    if rank == 0:
        model.save_pretrained(given.save, state_dict=weights)
    if is_group:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
