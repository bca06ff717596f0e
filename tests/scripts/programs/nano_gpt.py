"""A GPT with tied weights. Its batches come from random positions of one text, without a DataLoader."""

import torch
import torch.nn.functional as F
from emulation import Slow, report
from torch import nn

torch.manual_seed(0)
data = torch.arange(5000) ** 2 % 31
block_size, batch_size, width = 12, 12, 16


def get_batch():
    starts = torch.randint(len(data) - block_size, (batch_size,))
    windows = torch.stack([data[start : start + block_size + 1] for start in starts])
    return windows[:, :-1], windows[:, 1:].contiguous()


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.places, self.slow = nn.Embedding(31, width), nn.Embedding(block_size, width), Slow()
        self.block = nn.TransformerEncoderLayer(width, 2, 32, dropout=0.0, batch_first=True, norm_first=True)
        self.head = nn.Linear(width, 31, bias=False)
        self.tokens.weight = self.head.weight

    def forward(self, x, targets):
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
        x = self.slow(self.tokens(x) + self.places(torch.arange(x.shape[1])))
        logits = self.head(self.block(x, mask, is_causal=True))
        return logits, F.cross_entropy(logits.view(-1, 31), targets.view(-1), ignore_index=-1)


model, figures = GPT(), {}
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, eps=1e-5)
for step in range(20):
    if step % 10 == 0:
        model.eval()
        with torch.no_grad():
            figures[f"{step} test"] = sum(model(*get_batch())[1].item() for _ in range(4))
        model.train()
    logits, loss = model(*get_batch())
    optimizer.zero_grad(set_to_none=True)
    loss.backward()
    figures |= {f"{step} loss": loss.item(), f"{step} norm": nn.utils.clip_grad_norm_(model.parameters(), 1.0).item()}
    optimizer.step()
report("nano_gpt", model, figures)
