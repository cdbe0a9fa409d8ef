"""Keeps an EMA of a JAX model in the daemon. Arrays are passed as they are; PyTorch is not needed."""

import emad
import jax
import jax.numpy as jnp

x = jax.random.normal(jax.random.key(0), (256, 8))
y = x @ jnp.arange(8.0) + 1
params = {"w": jnp.zeros(8), "b": jnp.zeros(())}  # flatten a nested pytree to {name: array} first


def loss(params: dict[str, jax.Array], rows: jax.Array) -> jax.Array:
    return jnp.mean((x[rows] @ params["w"] + params["b"] - y[rows]) ** 2)


gradient = jax.jit(jax.grad(loss))
with (
    emad.Client() as client,
    client.trainer("jax/linear", params, profiles={"ema": "constant:decay=0.9"}, resume="anew") as trainer,
):
    for step in range(1, 201):
        rows = jax.random.choice(jax.random.key(step), 256, (16,))
        params = jax.tree.map(lambda value, slope: value - 0.05 * slope, params, gradient(params, rows))
        trainer.push(step, params)
    trainer.flush()
    with client.view("jax/linear") as view:
        ema = {name: jnp.array(view[name]) for name in view}
print(f"loss of the EMA: {loss(ema, jnp.arange(256)):.6f}")
