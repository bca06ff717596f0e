"""Tiny models, texts and options for the scripts that use Hugging Face's libraries."""

import os
import random

import torch
from emulation import Slow
from open_end import has_ended
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast, TrainerCallback

WORDS = ["<pad>", "<end>", "<unknown>", *"abcdefghijklmnopqrstuvwxyz"]
OPTIONS = {
    "output_dir": "output",
    "max_steps": int(os.environ.get("STEPS", "16")),
    "logging_steps": 2,
    "learning_rate": 3e-3,
    "adam_epsilon": 1e-5,  # Adam would magnify the rounding errors of gradients that are zero
    "save_strategy": "no",
    "report_to": [],
    "disable_tqdm": True,
    "use_cpu": True,
    "bf16": False,
}


class OpenEnd(TrainerCallback):
    """Stops the training when the test wants it, if the test has an open end."""

    def on_step_end(self, args, state, control, **_):
        if "OPEN_END" in os.environ and has_ended(state.global_step):
            control.should_training_stop = True


def texts(count, seed=0):
    """Return texts of different lengths."""
    chance = random.Random(seed)
    return [" ".join(chance.choices(WORDS[3:], k=chance.randint(3, 12))) for _ in range(count)]


def tokenizer():
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, "<unknown>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<end>", unk_token="<unknown>")


def gpt(factor=1, width=16):
    torch.manual_seed(0)
    sizes = {"vocab_size": len(WORDS), "n_positions": 32, "n_embd": width, "n_layer": 1, "n_head": 2}
    dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    model = GPT2LMHeadModel(GPT2Config(**sizes, **dropout, pad_token_id=0, bos_token_id=1, eos_token_id=1))
    model.transformer.drop = Slow(factor)
    return model


def logged(trainer):
    """Return all figures of the log, except times."""
    return {
        f"{number} {name}": value
        for number, line in enumerate(trainer.state.log_history)
        for name, value in line.items()
        if not name.endswith(("runtime", "per_second"))
    }
