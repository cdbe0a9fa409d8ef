"""What diffusers' EMAModel computes, for `make check`, which does not install diffusers.

integrations/test_random_scripts_diffusers.py runs the same tests with the class itself.
"""

import importlib.util

import peers
import torch

SCALARS = "decay", "min_decay", "optimization_step", "update_after_step", "use_ema_warmup", "inv_gamma", "power"


class Formula:
    def __init__(
        self, parameters, decay=0.9999, min_decay=0.0, update_after_step=0, use_ema_warmup=False, inv_gamma=1.0,
        power=2 / 3, foreach=False, model_cls=None, model_config=None,
    ):  # fmt: skip
        vars(self).update(zip(SCALARS, (decay, min_decay, 0, update_after_step, use_ema_warmup, inv_gamma, power)))
        self.foreach, self.cur_decay_value, self.temp_stored_params = foreach, None, None
        self.shadow_params = [one.detach().clone() for one in parameters]

    def get_decay(self, optimization_step):
        count = optimization_step - self.update_after_step - 1
        if count <= 0:
            return 0.0
        rising = 1 - (1 + count / self.inv_gamma) ** -self.power if self.use_ema_warmup else (1 + count) / (10 + count)
        return max(min(rising, self.decay), self.min_decay)

    @torch.no_grad()
    def step(self, parameters):
        self.optimization_step += 1
        self.cur_decay_value = decay = self.get_decay(self.optimization_step)
        for average, weight in zip(self.shadow_params, parameters):
            if not weight.requires_grad:
                average.copy_(weight)
            elif self.foreach:
                average.sub_(average - weight, alpha=1 - decay)
            else:
                average.sub_((1 - decay) * (average - weight))

    def copy_to(self, parameters):
        for weight, average in zip(parameters, self.shadow_params):
            weight.data.copy_(average)

    def store(self, parameters):
        self.temp_stored_params = [one.detach().clone() for one in parameters]

    def restore(self, parameters):
        for weight, stored in zip(parameters, self.temp_stored_params):
            weight.data.copy_(stored)
        self.temp_stored_params = None

    def to(self, device=None, dtype=None, non_blocking=False):
        """The tests stay on the CPU and in float32."""

    def state_dict(self):
        return {key: getattr(self, key) for key in (*SCALARS, "shadow_params")}

    def load_state_dict(self, state):
        vars(self).update(state)
        self.shadow_params = [one.clone() for one in self.shadow_params]


def diffusers_or_formula():
    return peers.diffusers_class() if importlib.util.find_spec("diffusers") else Formula
