"""Hugging Face's Trainer evaluates the EMA, and saves it with each checkpoint. Downloads nothing."""

import torch
from emad.transformers import EMACallback
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

model = LlamaForCausalLM(
    LlamaConfig(vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
)
texts = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (32, 8))]
arguments = TrainingArguments(
    "checkpoints", max_steps=10, eval_strategy="steps", eval_steps=5, save_steps=5, use_cpu=True, report_to=[]
)

trainer = Trainer(model, arguments, train_dataset=texts[:24], eval_dataset=texts[24:])
trainer.add_callback(EMACallback(trainer, "examples/trainer", decay=0.9, tau=5))
trainer.train()
trainer.save_model("averaged")  # the model has the EMA after training
