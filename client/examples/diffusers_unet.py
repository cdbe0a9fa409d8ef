"""Trains a tiny diffusion model with the drop-in for diffusers' EMAModel, and saves the EMA for from_pretrained. Downloads nothing."""

import torch
from diffusers import DDPMScheduler, UNet2DModel
from emad.torch import EMAModel  # instead of diffusers.training_utils

unet = UNet2DModel(
    sample_size=8,
    block_out_channels=(8,),
    layers_per_block=1,
    norm_num_groups=4,
    down_block_types=("DownBlock2D",),
    up_block_types=("UpBlock2D",),
)
scheduler = DDPMScheduler(num_train_timesteps=100)
opt = torch.optim.AdamW(unet.parameters(), lr=1e-3)
ema = EMAModel(
    unet.parameters(),
    use_ema_warmup=True,
    power=0.75,
    model_cls=UNet2DModel,
    model_config=unet.config,
    optimizer=opt,
    name="examples/unet",  # emad's own options
)

for images in torch.rand(10, 4, 3, 8, 8):
    noise, timesteps = torch.randn_like(images), torch.randint(100, (4,))
    opt.zero_grad()
    torch.nn.functional.mse_loss(
        unet(scheduler.add_noise(images, noise, timesteps), timesteps).sample, noise
    ).backward()
    opt.step()
    ema.step(unet.parameters())
ema.save_pretrained("unet_ema")
