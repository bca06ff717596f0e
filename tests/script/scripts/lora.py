"""Trains only the adapters of a small GPT-2 (LoRA). The loop makes its batches itself, so it calls `grapevine.part` to share them."""

from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import GPT2Config, GPT2LMHeadModel

import grapevine

torch.manual_seed(0)
text = Path("input.txt").read_text()
characters = sorted(set(text))
codes = torch.tensor([characters.index(character) for character in text[100_000:200_000]])
train, test = codes[:-5000], codes[-5000:]


def batch(data, size=16, length=32):
    return torch.stack([data[i : i + length] for i in torch.randint(len(data) - length, (size,))])


config = GPT2Config(
    vocab_size=len(characters), n_positions=32, n_embd=64, n_layer=2, n_head=4, bos_token_id=0, eos_token_id=0
)
base = GPT2LMHeadModel(config)
model = get_peft_model(base, LoraConfig(r=8, target_modules=["c_attn", "c_fc"], fan_in_fan_out=True))
optimizer = torch.optim.AdamW((p for p in model.parameters() if p.requires_grad), lr=2e-3)
for _ in range(100):
    x = grapevine.part(batch(train))
    model(input_ids=x, labels=x).loss.backward()
    optimizer.step()
    optimizer.zero_grad()

model.eval()
with torch.no_grad():
    torch.manual_seed(0)
    losses = [model(input_ids=x, labels=x).loss.item() for x in (batch(test) for _ in range(20))]
print(f"validation loss {sum(losses) / len(losses):.4f}")
