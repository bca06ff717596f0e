"""sentence-transformers with a contrastive loss, for which each sample needs all others of its batch."""

import torch
from datasets import Dataset
from emulation import Slow, report
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss
from tiny_transformers import OPTIONS, WORDS, logged, texts, tokenizer
from transformers import BertConfig, BertModel

torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
BertModel(BertConfig(vocab_size=len(WORDS), max_position_embeddings=32, **sizes, **dropout)).save_pretrained("bert")
tokenizer().save_pretrained("bert")
model = SentenceTransformer("bert", device="cpu", local_files_only=True)
model[0].auto_model.embeddings.dropout = Slow()
trainer = SentenceTransformerTrainer(
    model=model,
    args=SentenceTransformerTrainingArguments(**OPTIONS, per_device_train_batch_size=8),
    train_dataset=Dataset.from_dict({"anchor": texts(64), "positive": [text[::-1] for text in texts(64)]}),
    loss=MultipleNegativesRankingLoss(model),
)
trainer.train()
report("sentence_embeddings", model, logged(trainer))
