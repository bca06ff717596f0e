"""Trainer with batches of one and accumulation. The last step of each epoch has fewer micro-batches."""

from emulation import report
from tiny_transformers import OPTIONS, gpt, logged, texts, tokenizer
from transformers import DataCollatorForLanguageModeling, Trainer, TrainingArguments

words = tokenizer()
trainer = Trainer(
    model=gpt(2),
    args=TrainingArguments(**OPTIONS, per_device_train_batch_size=1, gradient_accumulation_steps=8),
    train_dataset=[words(text) for text in texts(45)],
    data_collator=DataCollatorForLanguageModeling(words, mlm=False),
)
trainer.train()
report("trainer_accumulation", trainer.model, logged(trainer))
