"""TRL's direct preference optimization, with a frozen reference model."""

from datasets import Dataset
from emulation import report
from tiny_transformers import OPTIONS, gpt, logged, texts, tokenizer
from trl import DPOConfig, DPOTrainer

answers = {name: [f" {text}" for text in texts(64, seed)] for seed, name in enumerate(["chosen", "rejected"], 1)}
trainer = DPOTrainer(
    model=gpt(),
    ref_model=gpt(),
    args=DPOConfig(**OPTIONS, per_device_train_batch_size=4),
    train_dataset=Dataset.from_dict({"prompt": texts(64), **answers}),
    processing_class=tokenizer(),
)
trainer.train()
# In the first step both models are equal, so rounding decides which answer has the higher reward.
report("trl_dpo", trainer.model, {**logged(trainer), "0 rewards/accuracies": 0})
