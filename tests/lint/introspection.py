#!/usr/bin/env python3
"""Fails on a new search of the heap, the call stack or bytecode, and on a new assignment to `__class__`.

These depend on the interpreter's internals and on how other libraries are written, so they break without notice. The
list below only shrinks: delete a row together with its code, and add none.
"""

from __future__ import annotations

import ast
import collections
import functools
from collections.abc import Iterator

import lint

PACKAGE = "client/python/emad/"

# Each row allows one line. The key is the file, the function and the kind, and the value is the reason.
ALLOWED = {
    "_adapters/averaged_model.py __setstate__ class": "A pickle of PyTorch's class finds ours under its name.",
    "_adapters/pickled_profiles.py __torch_function__ stack": "async_save() stages by copy_() before PyTorch 2.9.",
    "_adapters/pickled_profiles.py __torch_function__ class": "That copy must carry the further profiles too.",
    "_ema/resume/names.py _is_imported_again stack": "multiprocessing does not say when it runs a script again.",
    "_ema/resume/script.py find_optimizers heap": "Only the optimizer tells a resume from a second stage.",
    "_ema/signals.py in_signal_handler stack": "Python does not say whether a signal handler is running.",
    "_group/copies.py _wrappers heap": "A module has no link to its DDP wrapper.",
    "_models/holders.py _below heap": "The averaged module may be freed only if the script holds no part of it.",
    "_models/holders.py _held_among heap": "The same test.",
    "_models/holders.py _count heap": "The same test, which counts references here.",
    "_models/mirror.py _has_parent heap": "A module has no link to its parent, whose DDP wrapper writes to it.",
    "_models/modes.py _names_in_switches heap": "It follows the closures of a layer's train(), which may be empty.",
    "_models/modes.py _names_in bytecode": "A layer's train() may write to its weights, as loralib's does.",
    "_models/modes.py all_modules heap": "A list of parameters has no link to its layers.",
    "_models/modes.py instances_of heap": "The searches for instances of a class go through it.",
    "_models/modules.py is_fabric_saving stack": "Fabric.save() has no hook, and all ranks call it.",
    "_models/modules.py _assigned_in bytecode": "It tells a wrapper's own attributes from those of the script.",
    "_models/saving.py twin_of class": "A shallow copy must not run the __del__ of its layer.",
    "_models/saving.py _is_nested stack": "A model's state_dict() may save its own EMA.",
    "_warn.py warn stack": "A warning points at the script's line, past the frameworks' frames.",
    "lightning.py __getattr__ stack": "Lightning has two packages, and only the caller shows whose logger is in use.",
}

# Names of functions, modules and attributes. instances_of() is the package's own search of the heap.
NAMES = {
    "heap": "get_objects get_referrers get_referents getrefcount instances_of",
    "stack": "_getframe _getframemodulename _current_frames currentframe getouterframes getinnerframes walk_stack "
    "extract_stack format_stack inspect.stack inspect.trace settrace setprofile",
    "bytecode": "get_instructions Bytecode co_code co_names co_consts",
}
KINDS = {name: kind for kind, names in NAMES.items() for name in names.split()}


def kind_of(node: ast.AST) -> str | None:
    match node:
        case ast.Attribute(attr="__class__", ctx=ast.Store()) | ast.Constant(value="__class__"):
            return "class"
        case ast.Attribute(value=ast.Name(id=module), attr=name) if f"{module}.{name}" in KINDS:
            return KINDS[f"{module}.{name}"]
        case ast.Attribute(attr=name) | ast.Name(id=name) | ast.Constant(value=str(name)):
            return KINDS.get(name)
        case ast.ImportFrom(module=module, names=names):
            # An import that keeps a listed name is found where that name is used.
            hidden = [f"{module}.{one.name}" for one in names] + [one.name for one in names if one.asname]
            return next(filter(None, map(KINDS.get, hidden)), None)
    return None


def uses_in(node: ast.AST, function: str = "") -> Iterator[tuple[str, str, int]]:
    if not function and isinstance(node, ast.FunctionDef):
        function = node.name
    if kind := kind_of(node):
        yield function, kind, getattr(node, "lineno", 0)
    for child in ast.iter_child_nodes(node):
        yield from uses_in(child, function)


parsed = functools.cache(ast.parse)  # A planted fault leaves the other files as they are.


def check(files: dict[str, str]) -> list[str]:
    found = collections.Counter(
        f"{path.removeprefix(PACKAGE)} {function} {kind}"
        for path, text in files.items()
        if path.startswith(PACKAGE) and path.endswith(".py")
        for function, kind, _ in set(uses_in(parsed(text)))
    )
    allowed = collections.Counter(ALLOWED.keys())
    return [f"{place}: a new use; find a way through public calls" for place in found - allowed] + [
        f"{place}: is gone; delete its row in tests/lint/introspection.py" for place in allowed - found
    ]


if __name__ == "__main__":
    planted = (
        "import gc\ndef f(): return gc.get_objects()",
        "from gc import get_referrers as who",
        "import inspect\nFRAMES = inspect.stack()",
        "from inspect import stack",
        "import sys\nFRAME = getattr(sys, '_getframe')()",
        "import dis\ndef f(g): return dis.get_instructions(g)",
        "def f(a, b): a.__class__, a.b = b, 1",
        "def f(a, b): setattr(a, '__class__', b)",
    )
    faults = [{f"{PACKAGE}planted.py": text} for text in planted]
    lint.main([lint.Rule("introspection", check, *faults, {f"{PACKAGE}_warn.py": ""})])
