"""Trains a small GPT on characters, in the style of nanoGPT. The batches come from random positions of one text, without a DataLoader."""

import torch
import torch.nn.functional as F
from torch import nn

torch.manual_seed(1337)
with open("input.txt", encoding="utf-8") as file:
    text = file.read()
characters = sorted(set(text))
code = {character: number for number, character in enumerate(characters)}
data = torch.tensor([code[character] for character in text])
split = int(0.9 * len(data))
train_data, val_data = data[:split], data[split:]
block_size, batch_size, width, steps = 32, 4, 64, 300


def get_batch(split):
    source = train_data if split == "train" else val_data
    ix = torch.randint(len(source) - block_size, (batch_size,))
    x = torch.stack([source[i : i + block_size] for i in ix])
    y = torch.stack([source[i + 1 : i + block_size + 1] for i in ix])
    return x, y


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.ln_1, self.ln_2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.attention = nn.MultiheadAttention(width, 4, batch_first=True)
        self.mlp = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x):
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
        y = self.ln_1(x)
        x = x + self.attention(y, y, y, attn_mask=mask, is_causal=True, need_weights=False)[0]
        return x + self.mlp(self.ln_2(x))


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.wte = nn.Embedding(len(characters), width)
        self.wpe = nn.Embedding(block_size, width)
        self.blocks = nn.Sequential(Block(), Block())
        self.ln_f = nn.LayerNorm(width)
        self.lm_head = nn.Linear(width, len(characters), bias=False)
        self.wte.weight = self.lm_head.weight  # weight tying
        for embedding in (self.wte, self.wpe):
            nn.init.normal_(embedding.weight, std=0.02)

    def forward(self, x):
        x = self.wte(x) + self.wpe(torch.arange(x.shape[1]))
        return self.lm_head(self.ln_f(self.blocks(x)))


@torch.no_grad()
def estimate_loss():
    model.eval()
    torch.manual_seed(0)
    losses = []
    for _ in range(20):
        x, y = get_batch("val")
        losses.append(F.cross_entropy(model(x).flatten(0, 1), y.flatten()).item())
    model.train()
    return sum(losses) / len(losses)


model = GPT()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
for _ in range(steps):
    x, y = get_batch("train")
    loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
    optimizer.zero_grad(set_to_none=True)
    loss.backward()
    optimizer.step()
print(f"validation loss {estimate_loss():.4f}")
