"""What Lightning needs to train on the simulated device."""

import torch
from devices import DEVICE
from lightning import pytorch as pl
from lightning.pytorch import strategies


class Simulated(pl.accelerators.CPUAccelerator):
    def setup_device(self, device: torch.device) -> None:
        pass

    @staticmethod
    def get_parallel_devices(devices: int) -> list[torch.device]:
        return [torch.device(DEVICE, index) for index in range(devices)]


class SimulatedDDP(strategies.DDPStrategy):
    def determine_ddp_device_ids(self) -> None:
        """With them Lightning would ask CUDA for a stream."""
