"""Averages a LoRA adapter alone, and exports it as a directory that PEFT loads. Downloads nothing."""

import subprocess

import emad.torch
import peft
import torch
from transformers import LlamaConfig, LlamaForCausalLM

base = LlamaForCausalLM(
    LlamaConfig(vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
)
model = peft.get_peft_model(base, peft.LoraConfig(target_modules=["q_proj", "v_proj"]))
trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
opt = torch.optim.AdamW(trained, lr=0.01)

with emad.torch.ExponentialMovingAverage(trained, 0.9, module=model, optimizer=opt, name="examples/lora") as ema:
    for tokens in torch.randint(32, (20, 4, 8)):
        opt.zero_grad()
        model(tokens, labels=tokens).loss.backward()
        opt.step()
        ema.update()
    ema.flush()
    model.save_pretrained("adapter")
    subprocess.run(["emactl", "export", "examples/lora", "--like", "adapter", "-o", "adapter-ema"], check=True)
