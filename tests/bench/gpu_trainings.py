"""The trainings that measure_gpu.py times, each at a batch size that one GPU usually gets.

The weights are random, and so is the one batch, which stays on the device. With `is_tiny` a model has only a few
small layers. Each function imports its own library, so that a missing one costs only its rows.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
from collections.abc import Callable

import torch
from torch import nn
from torch.nn import functional


@dataclasses.dataclass
class Training:
    model: nn.Module
    optimizer: torch.optim.Optimizer
    loss: Callable[[nn.Module], torch.Tensor]
    """Runs a forward pass of the model, or of its averaged module."""

    @property
    def trained(self) -> list[nn.Parameter]:
        return [weight for weight in self.model.parameters() if weight.requires_grad]


def with_adamw(model: nn.Module, loss: Callable[[nn.Module], torch.Tensor]) -> Training:
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    return Training(model, torch.optim.AdamW(trained, lr=1e-5, fused=True), loss)


def with_sgd(model: nn.Module, loss: Callable[[nn.Module], torch.Tensor]) -> Training:
    return Training(model, torch.optim.SGD(model.parameters(), lr=1e-5, momentum=0.9), loss)


def yolo(is_tiny: bool) -> Training:
    os.environ.update(YOLO_OFFLINE="true", YOLO_VERBOSE="false")
    from ultralytics.nn.tasks import DetectionModel
    from ultralytics.utils import DEFAULT_CFG

    count, side = (2, 32) if is_tiny else (16, 640)
    tiny = {"nc": 80, "backbone": [[-1, 1, "Conv", [8, 3, 8]]], "head": [[[0], 1, "Detect", ["nc"]]]}
    with torch.device("cpu"):  # The constructor runs a forward pass to find the strides.
        model = DetectionModel(tiny if is_tiny else "yolo11n.yaml", verbose=False)
    model.to(torch.get_default_device())
    model.args = DEFAULT_CFG
    owners = torch.arange(count).repeat_interleave(7)  # An image of COCO has seven boxes on average.
    batch = {
        "img": torch.rand(count, 3, side, side),
        "batch_idx": owners.float(),
        "cls": torch.randint(80, (len(owners), 1)).float(),
        "bboxes": torch.empty(len(owners), 4).uniform_(0.25, 0.5),
    }
    return with_sgd(model, lambda module: module(batch)[0].sum())


def classification(count: int, side: int, layout: torch.memory_format) -> Callable[[nn.Module], torch.Tensor]:
    images = torch.randn(count, 3, side, side).contiguous(memory_format=layout)
    labels = torch.randint(1000, (count,))
    return lambda module: functional.cross_entropy(module(images), labels)


def resnet(is_tiny: bool) -> Training:
    from timm.models.resnet import Bottleneck, ResNet

    size = {"layers": (1, 1, 1, 1), "channels": (4, 4, 4, 4)} if is_tiny else {"layers": (3, 4, 6, 3)}
    model = ResNet(Bottleneck, **size).to(memory_format=torch.channels_last)
    return with_sgd(model, classification(*((2, 32) if is_tiny else (256, 224)), torch.channels_last))


def vit(is_tiny: bool) -> Training:
    from timm.models.vision_transformer import VisionTransformer

    count, side, width, depth = (2, 32, 16, 1) if is_tiny else (64, 224, 1024, 24)
    model = VisionTransformer(img_size=side, embed_dim=width, depth=depth, num_heads=16, weight_init="skip")
    return with_adamw(model, classification(count, side, torch.contiguous_format))


def diffusion_transformer(is_tiny: bool) -> Training:
    from diffusers import DiTTransformer2DModel

    count, side, head_width, depth = (2, 4, 2, 1) if is_tiny else (32, 32, 72, 28)
    model = DiTTransformer2DModel(attention_head_dim=head_width, num_layers=depth, sample_size=side)
    latents, noise = torch.randn(2, count, 4, side, side)
    times, labels = torch.randint(1000, (2, count))
    return with_adamw(model, lambda module: functional.mse_loss(module(latents, times, labels).sample.float(), noise))


class FilmBlock(nn.Module):
    """Two convolutions over time. The condition scales and shifts the first one's output."""

    def __init__(self, inputs: int, outputs: int, condition: int):
        super().__init__()
        self.first, self.second = (
            nn.Sequential(nn.Conv1d(width, outputs, 5, padding=2), nn.GroupNorm(8, outputs), nn.Mish())
            for width in (inputs, outputs)
        )
        self.film = nn.Linear(condition, 2 * outputs)
        self.skip = nn.Conv1d(inputs, outputs, 1) if inputs != outputs else nn.Identity()

    def forward(self, values: torch.Tensor, condition: torch.Tensor) -> torch.Tensor:
        scale, shift = self.film(condition).unsqueeze(-1).chunk(2, dim=1)
        return self.second(self.first(values) * scale + shift) + self.skip(values)


class PolicyUnet(nn.Module):
    """A U-Net over a robot's next actions, shaped like that of Diffusion Policy (Chi et al., 2023)."""

    def __init__(self, widths: tuple[int, ...], actions: int, condition: int):
        super().__init__()

        def level(inputs: int, outputs: int) -> nn.ModuleList:
            return nn.ModuleList([FilmBlock(inputs, outputs, condition), FilmBlock(outputs, outputs, condition)])

        self.down = nn.ModuleList(itertools.starmap(level, itertools.pairwise((actions, *widths))))
        self.middle = level(widths[-1], widths[-1])
        self.up = nn.ModuleList(level(2 * wide, narrow) for wide, narrow in itertools.pairwise(reversed(widths)))
        self.head = nn.Conv1d(widths[0], actions, 1)

    def forward(self, values: torch.Tensor, condition: torch.Tensor) -> torch.Tensor:
        def through(blocks: nn.ModuleList, values: torch.Tensor) -> torch.Tensor:
            return blocks[1](blocks[0](values, condition), condition)

        skipped: list[torch.Tensor] = []
        for blocks in self.down:
            values = through(blocks, values[..., ::2] if skipped else values)
            skipped.append(values)
        values = through(self.middle, values)
        for blocks in self.up:
            values = through(blocks, torch.cat([values, skipped.pop()], dim=1)).repeat_interleave(2, dim=-1)
        return self.head(values)


def diffusion_policy(is_tiny: bool) -> Training:
    """The policy's image encoders are left out, so it has more weights for its step than published ones."""
    count, widths = (2, (8,)) if is_tiny else (64, (512, 1024, 2048))
    model = PolicyUnet(widths, actions=7, condition=256)
    actions, noise = torch.randn(2, count, 7, 16)
    condition = torch.randn(count, 256)
    return with_adamw(model, lambda module: functional.mse_loss(module(actions, condition).float(), noise))


def llama(is_tiny: bool, count: int) -> tuple[nn.Module, Callable[[nn.Module], torch.Tensor]]:
    """TinyLlama's layout, and its loss on `count` sequences."""
    from transformers import LlamaConfig, LlamaForCausalLM

    words, width, inner, depth, length = (32, 64, 32, 1, 4) if is_tiny else (32000, 2048, 5632, 22, 2048)
    config = LlamaConfig(
        vocab_size=words, hidden_size=width, intermediate_size=inner, num_hidden_layers=depth, num_key_value_heads=4
    )
    tokens = torch.randint(words, (count, length))
    return LlamaForCausalLM(config), lambda module: module(tokens, labels=tokens, use_cache=False).loss


def language_model(is_tiny: bool) -> Training:
    return with_adamw(*llama(is_tiny, count=6))


def lora(is_tiny: bool) -> Training:
    from peft import LoraConfig, get_peft_model

    base, loss = llama(is_tiny, count=2)
    return with_adamw(get_peft_model(base.bfloat16(), LoraConfig(r=16, target_modules="all-linear")), loss)


TRAININGS: dict[str, Callable[[bool], Training]] = {
    "YOLO11n": yolo,
    "ResNet-50": resnet,
    "ViT-L": vit,
    "DiT-XL": diffusion_transformer,
    "policy": diffusion_policy,
    "Llama-1B": language_model,
    "LoRA-1B": lora,
}
