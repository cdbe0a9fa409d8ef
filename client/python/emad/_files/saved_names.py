"""Converts an EMA file between a model's in-memory tensors and those that save_pretrained() writes.

transformers renames, fuses and stacks tensors when it loads a model, but inference engines read only the saved form.
The file's metadata records the conversion, so undoing it needs neither the model nor the same transformers version.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from pathlib import Path

import torch

from .._base.safetensors import SIZE_BYTES, header_bytes, header_of, header_size
from .._models.saved_as import Recipe, applied, renamed, rules_of, saved_recipes
from .._tensors import describe
from .._warn import ModelWarning, warn
from .torch_files import map_safetensors, replacing

# The metadata key under which convert() records what it did, so that it can be undone. The value is a JSON object:
# - "rules" says how each saved tensor is built from in-memory ones. client/emactl/files/saved_as.h has the format.
# - "shapes" has the in-memory shapes of the tensors that were split or joined.
_CONVERTED = "emad.converted"
_MODEL_FILES = "model*.safetensors"
# This file, next to the EMA file, holds tensors that save_pretrained() omits, such as fixed position embeddings.
_UNSAVED = "emad_unsaved.pt"


def convert(path: Path, model: torch.nn.Module, checkpoint: Path | None = None) -> None:
    """Atomically rewrites an EMA file with the tensor names and shapes that save_pretrained() writes, if they differ.

    `checkpoint` is a directory in which the model's own, unaveraged weights were saved. Its files serve as the
    reference for which tensors to omit, and for the names under which to save tied tensors.
    """
    tensors, metadata = map_safetensors(path)
    stored = _shapes_in(path)
    wanted = (
        {name: shape for file in checkpoint.glob("model*.safetensors") for name, shape in _shapes_in(file).items()}
        if checkpoint
        else {}
    )
    if wanted == stored or _CONVERTED in metadata:
        return
    recipes = saved_recipes(model, {name: tensor.shape for name, tensor in tensors.items()})
    if wanted and wanted.keys() <= recipes.keys():
        stored_as = {id(tensors[name]): name for name in stored}
        recipes = {name: renamed(recipes[name], lambda source: stored_as[id(tensors[source])]) for name in wanted}
    else:
        recipes = {name: recipe for name, recipe in recipes.items() if stored.keys() >= set(_sources(recipe))}
    if recipes == {name: name for name in stored}:
        return
    if None in recipes.values():
        text = "To convert them, load the directory with from_pretrained(), and call save_pretrained()"
        warn(
            f"{path} may not load in inference engines, because emad cannot convert the tensors of "
            f"{type(model).__name__} to the layout that save_pretrained() writes. {text}",
            ModelWarning,
        )
        return
    unsaved = stored.keys() - {source for recipe in recipes.values() for source in _sources(recipe)}
    if unsaved:
        torch.save({name: tensors[name].clone() for name in sorted(unsaved)}, path.with_name(_UNSAVED))
    shapes = {
        source: stored[source] for recipe in recipes.values() if isinstance(recipe, list) for source in _sources(recipe)
    }
    _write(path, recipes, tensors, {**metadata, _CONVERTED: json.dumps({"rules": rules_of(recipes), "shapes": shapes})})


def as_in_memory(path: Path, saved: dict[str, torch.Tensor], metadata: Mapping[str, str]) -> dict[str, torch.Tensor]:
    """Undoes convert(). `saved` and `metadata` are the current contents of the file at `path`."""
    if _CONVERTED not in metadata:
        return saved
    converted, unsaved = json.loads(metadata[_CONVERTED]), path.with_name(_UNSAVED)
    tensors: dict[str, torch.Tensor] = torch.load(unsaved, weights_only=True) if unsaved.exists() else {}
    for name, values in saved.items():
        recipe = applied(converted["rules"], name)
        if isinstance(recipe, str):
            tensors[recipe] = values
        else:
            tensors.update(
                {
                    source: values.new_zeros(converted["shapes"][source])
                    for source in _sources(recipe)
                    if source not in tensors
                }
            )
            _scatter(recipe, values, tensors)
    return tensors


def layout_difference(ema: Path, checkpoint: Path, averaged: Collection[str]) -> str:
    """Returns why the directory `ema` cannot be loaded in the same way as `checkpoint`, or "" if it can.

    `averaged` has the model's tensor names. Apart from model*.safetensors, `ema` needs a counterpart of a safetensors
    file in `checkpoint` only if that file holds one of these tensors.
    """
    if (checkpoint / "config.json").exists() and not (ema / "config.json").exists():
        return "that directory has no config.json"
    in_model = {name: shape for file in ema.glob(_MODEL_FILES) for name, shape in _shapes_in(file).items()}
    for file in sorted(checkpoint.glob("*.safetensors")):
        wanted, own = _shapes_in(file), ema / file.name
        if file.match(_MODEL_FILES) or own.exists():
            found = in_model if file.match(_MODEL_FILES) else _shapes_in(own)
            if lacking := [name for name, shape in wanted.items() if found.get(name) != shape]:
                return f"it lacks '{lacking[0]}' of {file.name}"
        elif any(f".{name}".endswith(f".{saved}") for saved in wanted for name in averaged):
            return f"it has no {file.name}"
    return ""


def _shapes_in(path: Path) -> dict[str, list[int]]:
    with open(path, "rb") as file:
        header, _ = header_of(file.read(header_size(file.read(SIZE_BYTES))))
    return {name: fields["shape"] for name, fields in header.items()}


def _write(
    path: Path, recipes: Mapping[str, Recipe], tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str]
) -> None:
    """Writes the converted file one tensor at a time, so that no second copy of the model is in memory."""
    first = {name: tensors[_sources(recipe)[0]] for name, recipe in recipes.items()}
    # Write the widest dtypes first, so that every tensor is aligned.
    names = sorted(recipes, key=lambda name: -first[name].element_size())
    shapes = {
        name: first[name].shape if isinstance(recipe, str) else torch.Size(recipe[4])
        for name, recipe in recipes.items()
    }
    rows = (
        (name, describe(name, first[name])[0], shapes[name], shapes[name].numel() * first[name].element_size())
        for name in names
    )
    with replacing(path) as file:
        file.write(header_bytes(rows, metadata)[0])
        file.writelines(
            _gather(recipes[name], tensors).view(torch.uint8).numpy().data for name in names if shapes[name].numel()
        )


def _sources(recipe: Recipe) -> list[str]:
    """Returns the names of the in-memory tensors from which a saved tensor is built."""
    names: list[str] = []
    renamed(recipe, names.append)
    return names


def _gather(recipe: Recipe, tensors: Mapping[str, torch.Tensor]) -> torch.Tensor:
    """Builds a saved tensor, flattened, from the in-memory `tensors`. It avoids a copy where possible."""
    if isinstance(recipe, str):
        return tensors[recipe].view(-1)
    if recipe[0] == "view":
        return _view(recipe, _gather(recipe[1], tensors)).contiguous().view(-1)
    return torch.cat(
        [_gather(part, tensors).view(-1, count) for part, count in zip(recipe[1::2], recipe[2::2])], dim=1
    ).view(-1)


def _scatter(recipe: Recipe, values: torch.Tensor, tensors: Mapping[str, torch.Tensor]) -> None:
    """The inverse of _gather(): writes `values` back into the source tensors."""
    if isinstance(recipe, str):
        # If the addresses are equal, the values were already written through a view.
        if values.data_ptr() != tensors[recipe].data_ptr():
            tensors[recipe].view(-1).copy_(values.reshape(-1))
    elif recipe[0] == "view":
        elements = _gather(recipe[1], tensors)
        _view(recipe, elements).copy_(values.reshape(recipe[4]))
        _scatter(recipe[1], elements, tensors)
    else:
        for part, columns in zip(recipe[1::2], values.reshape(-1, sum(recipe[2::2])).split(recipe[2::2], dim=1)):
            _scatter(part, columns, tensors)


def _view(recipe: Recipe, elements: torch.Tensor) -> torch.Tensor:
    _, _, offset, _, shape, strides = recipe
    return elements[offset:].as_strided(shape, strides)
