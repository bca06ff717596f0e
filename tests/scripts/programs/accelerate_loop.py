"""A loop with accelerate: accumulation, clipping, a scheduler and an evaluation."""

import torch
from accelerate import Accelerator
from emulation import report
from tiny_transformers import gpt, texts, tokenizer
from torch.utils.data import DataLoader
from transformers import DataCollatorForLanguageModeling

accelerator, words, model = Accelerator(gradient_accumulation_steps=2, cpu=True), tokenizer(), gpt()
collate = DataCollatorForLanguageModeling(words, mlm=False)
optimizer = torch.optim.AdamW(model.parameters(), 3e-3, eps=1e-5)
model, optimizer, train, test, scheduler = accelerator.prepare(
    model,
    optimizer,
    DataLoader([words(text) for text in texts(100)], 12, shuffle=True, collate_fn=collate),
    DataLoader([words(text) for text in texts(24, seed=1)], 12, collate_fn=collate),
    torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
)
figures = {}
for epoch in range(3):
    model.train()
    for number, batch in enumerate(train):
        with accelerator.accumulate(model):
            loss = model(**batch).loss
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        figures[f"{epoch} {number}"] = loss.item()
    model.eval()
    with torch.no_grad():
        figures[f"{epoch} test"] = sum(accelerator.gather_for_metrics(model(**batch).loss).item() for batch in test)
report("accelerate_loop", model, figures)
