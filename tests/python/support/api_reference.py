"""Prints client/docs/api.md, made of the Python package's signatures and docstrings: `make api-reference`."""

import importlib
import inspect
import re
import sys
import types
from pathlib import Path

MODULES = ("emad.torch", "emad.lightning", "emad.transformers", "emad", "emad.migrate")
INTRODUCTION = """# Python API reference

Generated from the docstrings by `make api-reference`. Start with the [quickstart](quickstart.md).
"""
# The callbacks' base classes. The reference lists only what emad defines, so it needs neither framework.
FRAMEWORKS = {"lightning.pytorch": "Callback", "transformers": "TrainerCallback", "transformers.trainer_utils": "get_last_checkpoint"}
WIDTH = 120


def is_ours(thing):
    return getattr(thing, "__module__", "").partition(".")[0] == "emad"


def public_names(module):
    if hasattr(module, "__all__"):
        return list(module.__all__)
    return [name for name, value in vars(module).items() if name[0] != "_" and getattr(value, "__module__", "") == module.__name__]


def members_of(cls):
    """Public methods and properties that emad defines, also in base classes. A callback's hooks are for its framework alone."""
    found = {}
    for base in filter(is_ours, cls.__mro__):
        for name, value in vars(base).items():
            is_code = inspect.isfunction(value) or isinstance(value, (property, classmethod, staticmethod))
            if is_code and name[0] != "_" and cls.__name__ != "EMACallback":
                found.setdefault(name, value)
    return dict(sorted(found.items()))


def signature_of(name, thing):
    """Without annotations, whose text depends on the versions of Python and PyTorch."""
    function = thing.__init__ if inspect.isclass(thing) else thing
    if not inspect.isfunction(function) or not is_ours(function):
        return ""
    signature = inspect.signature(function)
    parameters = [p.replace(annotation=p.empty) for p in signature.parameters.values() if p.name not in ("self", "cls") and p.name[0] != "_"]
    text = str(signature.replace(parameters=parameters, return_annotation=signature.empty))
    lines = [""]
    for part in (name + re.sub(r"<[^<>]* at 0x\w+>", "...", text)).split(", "):
        if lines[-1] and len(lines[-1] + part) > WIDTH:
            lines[-1] = lines[-1].rstrip()
            lines.append("    ")
        lines[-1] += part + ", "
    return "\n".join(lines)[:-2]


def entry(level, path, thing):
    thing = getattr(thing, "__func__", thing)
    parts = [] if isinstance(thing, property) else [signature_of(path.rpartition(".")[2], thing)]
    if inspect.isclass(thing) and issubclass(thing, BaseException):
        parts = [f"Derives from {', '.join(base.__name__ for base in thing.__bases__)}."]
    parts.append(inspect.cleandoc(thing.__doc__ or ""))
    body = "\n\n".join(filter(None, parts))
    # Docstrings are plain text with indented sections, which Markdown would reflow.
    return f"{'#' * level} {path}\n" + (f"\n```\n{body}\n```\n" if body else "")


def entries():
    """Yields the heading level, dotted name and object of each public name."""
    for module in map(importlib.import_module, MODULES):
        yield 2, module.__name__, module
        things = {name: getattr(module, name) for name in public_names(module)}
        for name, thing in sorted(things.items(), key=lambda item: (item[0] != "ModelEMA", is_exception(item[1]), item[0].lower())):
            yield 3, f"{module.__name__}.{name}", thing
            if inspect.isclass(thing):
                yield from ((4, f"{module.__name__}.{name}.{member}", value) for member, value in members_of(thing).items())


def is_exception(thing):
    return inspect.isclass(thing) and issubclass(thing, BaseException)


def main():
    sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "client/python"))
    for name, attribute in FRAMEWORKS.items():
        sys.modules[name] = types.ModuleType(name)
        setattr(sys.modules[name], attribute, type(attribute, (), {}))
    found = list(entries())
    contents = [f"- [{module}](#{module.replace('.', '')})" for module in MODULES]
    print("\n".join([INTRODUCTION, *contents, "", *(entry(*each) for each in found)]), end="")


if __name__ == "__main__":
    main()
