"""How the tensors in a Hugging Face folder are made from those in memory, recorded for ``emactl export --like``.

transformers renames, fuses, stacks and transposes tensors when it loads a model, and reverts that in ``save_pretrained()``. Here
the reverting runs on meta tensors, and is traced. client/emactl/files/saved_as.h describes the format of the result.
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
from .modules import canonical_name

Recipe = Any
"""A tensor's name, a "view" or "cat" list, True for values that stay the folder's, or None for values that cannot be described."""

_CHARACTERS_MAX = 12000  # all attributes together may have 32768
_NUMBER_COUNT_MAX = 10
_COPYING = frozenset(("clone", "contiguous", "flatten", "reshape", "reshape_as", "to"))

_log = logging.getLogger("emad")


def saved_as(module: torch.nn.Module, shapes: Mapping[str, Sequence[int]]) -> dict[str, dict[str, Recipe]]:
    """Returns the attribute ``emad.saved_as`` for the transformers models in a module; empty if none needs it.

    Args:
        module: The averaged module, without wrappers.
        shapes: The full shape of each averaged tensor, by its name at the daemon.
    """
    found: dict[str, dict[str, Recipe]] = {}
    for prefix, model in _pretrained(module, ""):
        own = {name[len(prefix) :]: tuple(shape) for name, shape in shapes.items() if name.startswith(prefix)}
        revert = _reverting(model)
        if revert is None:
            continue
        try:
            recipes = _traced(revert, model, own)
        except Exception as error:  # noqa: BLE001 - a conversion may need real values, and the training must not depend on it
            _log.info(
                "'emactl export --like' will match the tensors of %s by name only: %s", type(model).__name__, error
            )
            continue
        for path, rules in ((prefix, rules_of(recipes)), _of_base_model(prefix, model, recipes)):
            if rules and len(json.dumps({**found, path: rules}, separators=(",", ":"))) <= _CHARACTERS_MAX:
                found[path] = rules
    return found


def saved_recipes(model: torch.nn.Module, shapes: Mapping[str, Sequence[int]]) -> dict[str, Recipe]:
    """Returns the recipe of each tensor that Hugging Face's Trainer saves of a model, given the shapes of those in memory."""
    revert = _reverting(model) if ("", model) in _pretrained(model, "") else None
    if revert is None:
        return {name: name for name in shapes}
    try:
        return _traced(revert, model, {name: tuple(shape) for name, shape in shapes.items()})
    except Exception:  # noqa: BLE001 - a conversion may need real values
        return dict.fromkeys(shapes)


def _pretrained(module: torch.nn.Module, path: str) -> Iterator[tuple[str, Any]]:
    """The outermost transformers models in a module, each with the prefix of its tensors' names."""
    kind = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", None)
    if kind is not None and isinstance(module, kind):
        yield canonical_name(f"{path}x")[:-1], module
    elif kind is not None:
        for name, child in module.named_children():
            yield from _pretrained(child, f"{path}{name}.")


def _of_base_model(prefix: str, model: Any, recipes: Mapping[str, Recipe]) -> tuple[str, dict[str, Recipe]]:
    """Rules for the folder of a model without a head, from which fine-tuning often starts. Its names lack the base model's prefix."""
    base = f"{model.base_model_prefix}."
    inside = {name[len(base) :]: recipe for name, recipe in recipes.items() if name.startswith(base)}
    return prefix + base, rules_of(
        {name: renamed(recipe, lambda one: one.removeprefix(base)) for name, recipe in inside.items()}
    )


# ---- tracing ---------------------------------------------------------------------------------------------------------


def _reverting(model: Any) -> Any:
    """The function with which save_pretrained() reverts conversions. None if there is nothing to revert, or no way to."""
    version = sys.modules["transformers"].__version__
    try:
        return importlib.import_module("transformers.core_model_loading").revert_weight_conversion
    except (ImportError, AttributeError):
        if int(version.partition(".")[0]) >= 5:
            warn(
                f"with transformers {version}, 'emactl export --like' matches tensors by name only, and not those "
                "that it renames or fuses",
                ModelWarning,
            )
        return _revert_renaming if getattr(model, "_checkpoint_conversion_mapping", None) else None


def _revert_renaming(model: Any, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Late releases of transformers 4 rename the parts of vision-language models by a table, and have no function that reverts it."""
    published = {
        own: re.sub(r"^\^|\(.*\)", "", pattern) for pattern, own in model._checkpoint_conversion_mapping.items()
    }  # noqa: SLF001
    return {
        next((re.sub(own, published[own], name) for own in published if re.search(own, name)), name): one
        for name, one in state.items()
    }


def _traced(revert: Any, model: Any, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, Recipe]:
    """The recipe of each tensor that save_pretrained() would write."""
    state = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
    trace = Trace(state)
    with trace:
        saved = revert(model, dict(state))
    return {name: trace.recipe(tensor) for name, tensor in saved.items()}


class Trace(torch.overrides.TorchFunctionMode):
    """Follows where the elements of some tensors go, through views, copies and concatenations."""

    def __init__(self, sources: Mapping[str, torch.Tensor]) -> None:
        super().__init__()
        self._shapes = {name: tensor.shape for name, tensor in sources.items()}
        self._contents: dict[Any, Recipe] = {tensor.untyped_storage(): name for name, tensor in sources.items()}

    def recipe(self, tensor: torch.Tensor) -> Recipe:
        """Returns how a tensor is made from the sources. The recipe has the tensor's shape."""
        flat = self._elements(tensor)
        if flat is None or list(tensor.shape) == (
            list(self._shapes[flat]) if isinstance(flat, str) else flat[0] == "view" and flat[4]
        ):
            return flat
        return ["view", flat, 0, 0, list(tensor.shape), [math.prod(tensor.shape[d + 1 :]) for d in range(tensor.ndim)]]

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(function, "__name__", "")
        result = function(*args, **kwargs)
        if name == "__setitem__" or name.startswith("__i") or (name.endswith("_") and not name.endswith("__")):
            if args and isinstance(args[0], torch.Tensor) and (result is None or result is args[0]):  # changed in place
                self._contents[args[0].untyped_storage()] = None
        elif (
            isinstance(result, torch.Tensor)
            and result.is_contiguous()
            and result.untyped_storage() not in self._contents
        ):
            if name in _COPYING:
                self._contents[result.untyped_storage()] = self._elements(args[0])
            elif name in ("cat", "concat", "stack"):
                self._contents[result.untyped_storage()] = self._joined(
                    args[0], result, args[1] if args[1:] else kwargs.get("dim", 0)
                )
        return result

    def _elements(self, tensor: torch.Tensor) -> Recipe:
        """The tensor's elements in their order, whatever its shape."""
        storage = tensor.untyped_storage()
        content = self._contents.get(storage)
        if content is None or (tensor.is_contiguous() and tensor.numel() * tensor.element_size() == storage.nbytes()):
            return content
        return ["view", content, tensor.storage_offset(), 0, list(tensor.shape), list(tensor.stride())]

    def _joined(self, inputs: Sequence[torch.Tensor], result: torch.Tensor, dimension: int) -> Recipe:
        row_count = math.prod(result.shape[: dimension % result.ndim])
        parts = [(self._elements(tensor), tensor.numel() // row_count) for tensor in inputs if tensor.numel()]
        return (
            None if any(recipe is None for recipe, _ in parts) else ["cat", *(item for part in parts for item in part)]
        )


# ---- rules: one for all layers and experts ---------------------------------------------------------------------------


def rules_of(recipes: Mapping[str, Recipe]) -> dict[str, Recipe]:
    """Returns few rules from which emactl gets exactly these recipes.

    General rules are guessed first. Every tensor is then checked, and gets a more specific rule where the guess is wrong.
    """
    rules: dict[str, Recipe] = {}
    # Names with many different numbers first: layer 3, expert 5 shows which number is which, and layer 0, expert 0 does not.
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
    """The recipe with offsets that grow with the last number in the name. previous: the recipe for the number before."""
    if not (
        isinstance(recipe, list)
        and isinstance(previous, list)
        and recipe[0] == previous[0]
        and len(recipe) == len(previous)
    ):
        return recipe
    if recipe[0] == "cat":
        return [_with_steps(item, before, number) for item, before in zip(recipe, previous)]
    step = recipe[2] - previous[2]
    step = step if 0 <= step * number <= recipe[2] else 0
    return ["view", _with_steps(recipe[1], previous[1], number), recipe[2] - step * number, step, *recipe[4:]]


def applied(rules: Mapping[str, Recipe], name: str) -> Recipe:
    """The recipe that emactl makes from the rules."""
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
    """The recipe with rename(name) in the place of each tensor's name."""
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
    """The name with #0, #1, ... in the place of these numbers, which it has in the same order."""
    parts, start = name.split("."), 0
    for index, part in enumerate(parts):
        if part in numbers[start:]:
            start = numbers.index(part, start) + 1
            parts[index] = f"#{start - 1}"
    return ".".join(parts)
