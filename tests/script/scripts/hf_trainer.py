"""Trains a small GPT-2 with the Trainer of Hugging Face."""

from pathlib import Path

import torch
from torch.utils.data import Dataset
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments


class Characters(Dataset):
    def __init__(self, codes, length=32):
        self.blocks = codes[: len(codes) // length * length].view(-1, length)

    def __len__(self):
        return len(self.blocks)

    def __getitem__(self, i):
        return {"input_ids": self.blocks[i], "labels": self.blocks[i]}


text = Path("input.txt").read_text()[:100_000]
characters = sorted(set(text))
codes = torch.tensor([characters.index(character) for character in text])
split = int(0.95 * len(codes))
config = GPT2Config(
    vocab_size=len(characters), n_positions=32, n_embd=64, n_layer=2, n_head=4, bos_token_id=0, eos_token_id=0
)
trainer = Trainer(
    model=GPT2LMHeadModel(config),
    args=TrainingArguments(
        output_dir="hf",
        max_steps=300,
        per_device_train_batch_size=4,
        learning_rate=5e-4,
        lr_scheduler_type="constant",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=not torch.cuda.is_available(),
    ),
    train_dataset=Characters(codes[:split]),
    eval_dataset=Characters(codes[split:]),
)
trainer.train()
print(f"validation loss {trainer.evaluate()['eval_loss']:.4f}")
