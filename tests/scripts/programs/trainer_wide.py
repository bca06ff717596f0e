"""Trainer with batches of one, accumulation, and matrices that are large enough for `--compress`."""

import torch
from emulation import report
from tiny_transformers import OPTIONS, gpt, texts, tokenizer
from transformers import DataCollatorForLanguageModeling, Trainer, TrainerCallback, TrainingArguments


class Ranks(TrainerCallback):
    def on_pre_optimizer_step(self, *_, model, **__):
        ranks.append(int(torch.linalg.matrix_rank(model.transformer.h[0].mlp.c_fc.weight.grad)))


words, ranks = tokenizer(), []
trainer = Trainer(
    model=gpt(2, width=96),
    args=TrainingArguments(**OPTIONS, per_device_train_batch_size=1, gradient_accumulation_steps=8),
    train_dataset=[words(text) for text in texts(45)],
    data_collator=DataCollatorForLanguageModeling(words, mlm=False),
    callbacks=[Ranks],
)
loss = trainer.train().training_loss
report("trainer_wide", trainer.model, {"loss": loss, "compressed": sum(0 < rank <= 5 for rank in ranks)})
