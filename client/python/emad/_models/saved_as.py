"""Records how to build a Hugging Face checkpoint's tensors from the model's tensors, for ``emactl export --like``.

transformers renames, fuses, stacks and transposes tensors when it loads a model, and reverts that in
``save_pretrained()``. This module traces the reverse conversion on meta tensors. client/emactl/files/saved_as.h
describes the format of the result.
"""

from __future__ import annotations

import importlib
import json
import logging
import math
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from .._warn import ModelWarning, warn
from .members import layers_in
from .modules import canonical_name

Recipe = Any
"""Describes how to build a saved tensor.

A recipe is one of:

- The name of a model tensor, which is saved unchanged.
- ["view", recipe, offset, step, shape, strides]: a view of another recipe's result, as with torch.as_strided().
- ["cat", recipe, count, recipe, count, ...]: takes `count` elements from each recipe in turn, until all are used up.
- True: the tensor keeps the values that it has in the original checkpoint.
- None: the conversion could not be traced.
"""

_CHARACTERS_MAX = 12000  # The daemon limits all attributes of a model to 32768 characters in total.
_NUMBER_COUNT_MAX = 10
_COPYING = frozenset(("clone", "contiguous", "flatten", "reshape", "reshape_as", "to"))

_log = logging.getLogger("emad")


def saved_as(module: torch.nn.Module, shapes: Mapping[str, Sequence[int]]) -> dict[str, dict[str, Recipe]]:
    """Returns how transformers' save_pretrained() converts the module's tensors, as metadata for the run.

    The result is empty if no tensor is converted, or if the conversion cannot be traced or is too long to store.

    Args:
        module: The averaged module, without wrappers.
        shapes: The full shape of each averaged tensor, keyed by the name under which the daemon stores it.
    """
    found: dict[str, dict[str, Recipe]] = {}
    for prefix, model in _pretrained(module, ""):
        own = {name[len(prefix) :]: tuple(shape) for name, shape in shapes.items() if name.startswith(prefix)}
        revert = _reverting(model)
        if revert is None:
            continue
        try:
            recipes = _traced(revert, model, own)
        except Exception as error:  # noqa: BLE001
            # A conversion may fail on meta tensors, and that must not stop training.
            _log.info(
                "exports with --like may be unable to write some tensors of %s, because emad could not work out "
                "how save_pretrained() renames or fuses them: %s",
                type(model).__name__,
                error,
            )
            continue
        for path, rules in ((prefix, rules_of(recipes)), _of_base_model(prefix, model, recipes)):
            if rules and len(json.dumps({**found, path: rules}, separators=(",", ":"))) <= _CHARACTERS_MAX:
                found[path] = rules
    return found


def saved_recipes(model: torch.nn.Module, shapes: Mapping[str, Sequence[int]]) -> dict[str, Recipe]:
    """Returns the recipe of each tensor that Hugging Face's Trainer saves, given the shapes of the model's tensors."""
    revert = _reverting(model) if ("", model) in _pretrained(model, "") else None
    if revert is None:
        return {name: name for name in shapes}
    try:
        return _traced(revert, model, {name: tuple(shape) for name, shape in shapes.items()})
    except Exception:  # noqa: BLE001  # A conversion may fail on meta tensors.
        return dict.fromkeys(shapes)


def _pretrained(module: torch.nn.Module, path: str) -> Iterator[tuple[str, Any]]:
    """Yields (key prefix, model) for each outermost PreTrainedModel in a module."""
    kind = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", None)
    if kind is not None and isinstance(module, kind):
        yield canonical_name(f"{path}x")[:-1], module
    elif kind is not None:
        for name, child in module.named_children():
            yield from _pretrained(child, f"{path}{name}.")


def _of_base_model(prefix: str, model: Any, recipes: Mapping[str, Recipe]) -> tuple[str, dict[str, Recipe]]:
    """Returns the key prefix and the conversion rules for exporting in the layout of the base model's checkpoint.

    Fine-tuning often starts from such a checkpoint, for example from a BertModel for BertForSequenceClassification.
    It has no task head, and its keys lack the model's `base_model_prefix`, which is "bert" in this example.
    """
    base = f"{model.base_model_prefix}."
    inside = {name[len(base) :]: recipe for name, recipe in recipes.items() if name.startswith(base)}
    return prefix + base, rules_of(
        {name: renamed(recipe, lambda one: one.removeprefix(base)) for name, recipe in inside.items()}
    )


# ---- tracing ---------------------------------------------------------------------------------------------------------


def _reverting(model: Any) -> Any:
    """Returns the function that save_pretrained() uses to revert weight conversions, or None if there is none."""
    version = sys.modules["transformers"].__version__
    try:
        return importlib.import_module("transformers.core_model_loading").revert_weight_conversion
    except (ImportError, AttributeError):
        if int(version.partition(".")[0]) >= 5:
            warn(
                f"with transformers {version}, exports with --like cannot write tensors that save_pretrained() "
                "renames or fuses. Training is not affected. If such an export lacks tensors, load the EMA into the "
                "model and call save_pretrained()",
                ModelWarning,
            )
        return _revert_renaming if getattr(model, "_checkpoint_conversion_mapping", None) else None


def _revert_renaming(model: Any, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Renames the keys of `state` back to those of the checkpoint.

    Late 4.x releases of transformers rename the keys of vision-language models on load, but have no separate function
    that reverts this.
    """
    renaming = model._checkpoint_conversion_mapping  # noqa: SLF001
    published = {own: re.sub(r"^\^|\(.*\)", "", pattern) for pattern, own in renaming.items()}
    return {
        next((re.sub(own, published[own], name) for own in published if re.search(own, name)), name): one
        for name, one in state.items()
    }


def _traced(revert: Any, model: Any, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, Recipe]:
    """Returns the recipe of each tensor that save_pretrained() would write."""
    state = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
    trace = Trace(state)
    with trace:
        saved = revert(model, dict(state))
    return {name: trace.recipe(tensor) for name, tensor in saved.items()}


class Trace(torch.overrides.TorchFunctionMode):
    """Traces the elements of the source tensors through views, copies and concatenations."""

    def __init__(self, sources: Mapping[str, torch.Tensor]) -> None:
        super().__init__()
        self._shapes = {name: tensor.shape for name, tensor in sources.items()}
        self._contents: dict[Any, Recipe] = {tensor.untyped_storage(): name for name, tensor in sources.items()}

    def recipe(self, tensor: torch.Tensor) -> Recipe:
        """Returns a recipe that builds `tensor`, in its own shape, from the source tensors."""
        flat = self._elements(tensor)
        if flat is None:
            return None
        flat_shape = list(self._shapes[flat]) if isinstance(flat, str) else flat[0] == "view" and flat[4]
        if list(tensor.shape) == flat_shape:
            return flat
        return ["view", flat, 0, 0, list(tensor.shape), [math.prod(tensor.shape[d + 1 :]) for d in range(tensor.ndim)]]

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(function, "__name__", "")
        result = function(*args, **kwargs)
        may_be_in_place = (
            name == "__setitem__" or name.startswith("__i") or (name.endswith("_") and not name.endswith("__"))
        )
        if may_be_in_place:
            # No recipe can describe a tensor that was modified in place.
            is_modified = args and isinstance(args[0], torch.Tensor) and (result is None or result is args[0])
            if is_modified:
                self._contents[args[0].untyped_storage()] = None
            return result
        is_new_tensor = (
            isinstance(result, torch.Tensor)
            and result.is_contiguous()
            and result.untyped_storage() not in self._contents
        )
        if is_new_tensor:
            if name in _COPYING:
                self._contents[result.untyped_storage()] = self._elements(args[0])
            elif name in ("cat", "concat", "stack"):
                self._contents[result.untyped_storage()] = self._joined(
                    args[0], result, args[1] if args[1:] else kwargs.get("dim", 0)
                )
        return result

    def _elements(self, tensor: torch.Tensor) -> Recipe:
        """Returns a recipe for the tensor's elements in row-major order, ignoring its shape."""
        storage = tensor.untyped_storage()
        content = self._contents.get(storage)
        if content is None:
            return None
        covers_storage = tensor.is_contiguous() and tensor.numel() * tensor.element_size() == storage.nbytes()
        if covers_storage:
            return content
        return ["view", content, tensor.storage_offset(), 0, list(tensor.shape), list(tensor.stride())]

    def _joined(self, inputs: Sequence[torch.Tensor], result: torch.Tensor, dimension: int) -> Recipe:
        row_count = math.prod(result.shape[: dimension % result.ndim])
        parts = [(self._elements(tensor), tensor.numel() // row_count) for tensor in inputs if tensor.numel()]
        return (
            None if any(recipe is None for recipe, _ in parts) else ["cat", *(item for part in parts for item in part)]
        )


# ---- compressing recipes into rules that cover all layers and experts ------------------------------------------------


def rules_of(recipes: Mapping[str, Recipe]) -> dict[str, Recipe]:
    """Returns a small set of rules from which emactl reproduces exactly these recipes.

    General rules are guessed first. Every tensor is then checked, and gets a more specific rule if the guess is wrong.
    """
    rules: dict[str, Recipe] = {}
    # Start with the names that have the most distinct numbers. In "layers.3.experts.5" each number can be matched to
    # its counterpart in the source tensor's name, whereas "layers.0.experts.0" is ambiguous.
    names = sorted(recipes, key=lambda name: -len(set(_numbers(name)) - {"0"}))
    for guess in (_prefix_rule, _pattern_rule, lambda name, recipes: (name, recipes[name])):
        for name in names:
            rule = guess(name, recipes) if applied(rules, name) != recipes[name] else None
            if rule is not None:
                rules.setdefault(*rule)
    return rules


def _prefix_rule(name: str, recipes: Mapping[str, Recipe]) -> tuple[str, Recipe] | None:
    if not isinstance(recipes[name], str):
        return None
    saved, own = name.split("."), recipes[name].split(".")
    while min(len(saved), len(own)) > 1 and saved[-1] == own[-1]:
        del saved[-1], own[-1]
    if ".".join(saved) == name:
        return None
    return f"{_pattern('.'.join(saved))}.", f"{_with_references('.'.join(own), _numbers('.'.join(saved)))}."


def _pattern_rule(name: str, recipes: Mapping[str, Recipe]) -> tuple[str, Recipe]:
    numbers, recipe = _numbers(name), recipes[name]
    if numbers and int(numbers[-1]):
        head, _, tail = f".{name}.".rpartition(f".{numbers[-1]}.")
        recipe = _with_steps(recipe, recipes.get(f"{head}.{int(numbers[-1]) - 1}.{tail}"[1:-1]), int(numbers[-1]))
    return _pattern(name), renamed(recipe, lambda one: _with_references(one, numbers))


def _with_steps(recipe: Recipe, previous: Recipe, number: int) -> Recipe:
    """Rewrites each view offset in a recipe as `base + step * number`, so that one rule covers a series of tensors.

    `number` is the last index in the tensor's name, such as 5 in "experts.5.weight", and `previous` is the recipe for
    "experts.4.weight". If these are views at offsets 500 and 400 of one fused tensor, then base is 0 and step is 100.
    """
    are_lists = isinstance(recipe, list) and isinstance(previous, list)
    have_same_form = are_lists and recipe[0] == previous[0] and len(recipe) == len(previous)
    if not have_same_form:
        return recipe
    if recipe[0] == "cat":
        return [_with_steps(item, before, number) for item, before in zip(recipe, previous)]
    step = recipe[2] - previous[2]
    step = step if 0 <= step * number <= recipe[2] else 0
    return ["view", _with_steps(recipe[1], previous[1], number), recipe[2] - step * number, step, *recipe[4:]]


def applied(rules: Mapping[str, Recipe], name: str) -> Recipe:
    """Returns the recipe that emactl derives from the rules for the tensor `name`."""
    parts, pattern, numbers = name.split("."), _pattern(name).split("."), _numbers(name)
    beginnings = ((".".join(pattern[:count]) + ".", ".".join(parts[count:])) for count in range(len(parts) - 1, 0, -1))
    for key, rest in ((name, ""), (".".join(pattern), ""), *beginnings):
        if key in rules:
            return _filled(rules[key], numbers, rest)
    return name


def _filled(rule: Recipe, numbers: Sequence[str], rest: str) -> Recipe:
    if isinstance(rule, str):
        for index, number in enumerate(numbers):
            rule = rule.replace(f"#{index}", number)
        return rule + rest
    if not isinstance(rule, list):
        return rule
    if rule[0] == "cat":
        return ["cat", *(_filled(item, numbers, rest) for item in rule[1:])]
    return [
        "view",
        _filled(rule[1], numbers, rest),
        rule[2] + rule[3] * int(numbers[-1] if numbers else 0),
        0,
        *rule[4:],
    ]


def renamed(recipe: Recipe, rename: Any) -> Recipe:
    """Returns the recipe with `rename` applied to each tensor name in it."""
    if isinstance(recipe, str):
        return rename(recipe)
    return (
        [recipe[0], *(renamed(item, rename) for item in recipe[1:])] if isinstance(recipe, list) and recipe else recipe
    )


def _is_number(part: str) -> bool:
    return part.isascii() and part.isdigit()


def _numbers(name: str) -> list[str]:
    return list(filter(_is_number, name.split(".")))[:_NUMBER_COUNT_MAX]


def _pattern(name: str) -> str:
    parts = name.split(".")
    for index in [index for index, part in enumerate(parts) if _is_number(part)][:_NUMBER_COUNT_MAX]:
        parts[index] = "#"
    return ".".join(parts)


def _with_references(name: str, numbers: Sequence[str]) -> str:
    """Replaces each of `numbers` in a dotted name by "#i", where i is its index in `numbers`.

    For example, with the numbers ["3", "5"], "layers.3.experts.5" becomes "layers.#0.experts.#1".
    """
    parts, start = name.split("."), 0
    for index, part in enumerate(parts):
        if part in numbers[start:]:
            start = numbers.index(part, start) + 1
            parts[index] = f"#{start - 1}"
    return ".".join(parts)


def lora_scales(module: torch.nn.Module | None) -> dict[str, dict[str, Any]]:
    """Returns the value of ``emad.lora``, by which a merge tells whether the adapters of two runs can be averaged."""
    configs = (vars(one).get("peft_config") for one in layers_in(module)) if module is not None else ()
    keys = ("lora_alpha", "r", "use_rslora", "alpha_pattern")
    return {
        name: {key: value for key in keys if isinstance(value := getattr(config, key, None), (int, float, dict))}
        for found in configs
        if isinstance(found, dict)
        for name, config in found.items()
        if hasattr(config, "lora_alpha")
    }
