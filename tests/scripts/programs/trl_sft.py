"""TRL's supervised fine-tuning, with batches of one and accumulation."""

from datasets import Dataset
from emulation import report
from tiny_transformers import OPTIONS, OpenEnd, gpt, logged, texts, tokenizer
from trl import SFTConfig, SFTTrainer

trainer = SFTTrainer(
    model=gpt(2),
    args=SFTConfig(
        **OPTIONS, per_device_train_batch_size=1, gradient_accumulation_steps=8, eval_strategy="steps", eval_steps=8
    ),
    train_dataset=Dataset.from_dict({"text": texts(64)}),
    eval_dataset=Dataset.from_dict({"text": texts(16, seed=1)}),
    processing_class=tokenizer(),
    callbacks=[OpenEnd()],
)
trainer.train()
report("trl_sft", trainer.model, logged(trainer))
