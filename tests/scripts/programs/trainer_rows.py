"""Trainer with padded batches, and with evaluations that compute a metric."""

from emulation import report
from tiny_transformers import OPTIONS, gpt, logged, texts, tokenizer
from transformers import DataCollatorForLanguageModeling, Trainer, TrainingArguments


def accuracy(predicted):
    return {"accuracy": (predicted.predictions.argmax(-1)[:, :-1] == predicted.label_ids[:, 1:]).mean()}


words = tokenizer()
trainer = Trainer(
    model=gpt(),
    args=TrainingArguments(**OPTIONS, per_device_train_batch_size=12, eval_strategy="steps", eval_steps=4),
    train_dataset=[words(text) for text in texts(100)],
    eval_dataset=[words(text) for text in texts(30, seed=1)],
    data_collator=DataCollatorForLanguageModeling(words, mlm=False),
    compute_metrics=accuracy,
)
trainer.train()
report("trainer_rows", trainer.model, logged(trainer))
