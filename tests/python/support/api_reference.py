"""Prints client/docs/api.md, made of the Python package's signatures and docstrings: `make api-reference`."""

import ast
import dataclasses
import importlib
import inspect
import itertools
import re
import sys
import textwrap
import types
from pathlib import Path

MODULES = ("emad.torch", "emad.lightning", "emad.transformers", "emad.ultralytics", "emad", "emad.migrate")
INTRODUCTION = """# Python API reference

Generated from the docstrings by `make api-reference`. Start with the [quickstart](quickstart.md).
"""
# The callbacks' base classes. The reference lists only what emad defines, so it needs neither framework.
FRAMEWORKS = {
    "lightning.pytorch": ["Callback"], "transformers": ["Trainer", "TrainerCallback"], "transformers.integrations": ["rewrite_logs"],
    "transformers.trainer_utils": ["get_last_checkpoint"],
}  # fmt: skip
OPTIONS = "Keyword options"
EXCEPTIONS = """### Errors and warnings

The errors derive from `emad.Error`, and the warnings from `emad.EmadWarning`. Further base classes are in parentheses.
"""
WIDTH = 120


def is_ours(thing):
    return getattr(thing, "__module__", "").partition(".")[0] == "emad"


def public_names(module):
    if hasattr(module, "__all__"):
        return list(module.__all__)
    return [
        name
        for name, value in vars(module).items()
        if name[0] != "_" and getattr(value, "__module__", "") == module.__name__
    ]


def members_of(cls):
    """Public methods and properties that emad defines, also in base classes. A callback's hooks are for its framework alone."""
    found = {}
    for base in filter(is_ours, cls.__mro__):
        for name, value in vars(base).items():
            is_code = inspect.isfunction(value) or isinstance(value, (property, classmethod, staticmethod))
            is_borrowed = inspect.isfunction(value) and not is_ours(value)  # its docstring is PyTorch's
            if is_code and not is_borrowed and name[0] != "_" and cls.__name__ != "EMACallback":
                found.setdefault(name, value)
    return dict(sorted(found.items()))


def function_arguments(function):
    """The arguments that a constructor names itself, without the keyword options that its signature lists."""
    code = inspect.unwrap(function).__code__
    return code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]


def signature_of(name, thing):
    """Without annotations, whose text depends on the versions of Python and PyTorch."""
    function = thing.__init__ if inspect.isclass(thing) else thing
    if not inspect.isfunction(function) or not is_ours(function):
        return ""
    signature = inspect.signature(function)
    parameters = [
        p.replace(annotation=p.empty)
        for p in signature.parameters.values()
        if p.name not in ("self", "cls") and p.name[0] != "_"
    ]
    if shared_options() in (thing.__doc__ or ""):
        parameters = [p for p in parameters if p.kind is not p.KEYWORD_ONLY or p.name in function_arguments(function)]
    text = str(signature.replace(parameters=parameters, return_annotation=signature.empty))
    lines = [""]
    for part in (name + re.sub(r"<[^<>]* at 0x\w+>", "...", text)).split(", "):
        if lines[-1] and len(lines[-1] + part) > WIDTH:
            lines[-1] = lines[-1].rstrip()
            lines.append("    ")
        lines[-1] += part + ", "
    return "\n".join(lines)[:-2]


def shared_options():
    """The section that each class has in its docstring, for help()."""
    from emad._ema.options import Options

    return textwrap.dedent(Options.__doc__.partition("\n\n")[2]).strip()


def without_options(docstring):
    names = "|".join(re.findall(r"^    (\w+): ", shared_options(), re.M))
    return re.sub(rf"^    ({names}): .*\n(?: {{8}}.*\n)*", "", docstring, flags=re.M)


def fields_of(cls):
    """The fields of a class that have a docstring below them, as a section of its own docstring."""
    lines = []
    body = ast.parse(inspect.getsource(cls)).body[0].body
    for field, below in itertools.pairwise(body):
        if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr):
            text = f"{field.target.id}: {' '.join(below.value.value.split())}"
            lines += textwrap.wrap(text, WIDTH, initial_indent=" " * 4, subsequent_indent=" " * 8)
    return "\n".join(["Attributes:", *lines]) if lines else ""


def link(path):
    return f"[`{path.rpartition('.')[2]}`](#{path.replace('.', '').lower()})"


def entry(level, path, thing, shared):
    """shared: the entries of other classes that describe further members of this one."""
    thing = getattr(thing, "__func__", thing)
    parts = [] if isinstance(thing, property) else [signature_of(path.rpartition(".")[2], thing)]
    if inspect.isclass(thing) and issubclass(thing, BaseException):
        parts = [f"Derives from {', '.join(base.__name__ for base in thing.__bases__)}."]
    own, has_options, _ = inspect.cleandoc(thing.__doc__ or "").partition(shared_options())
    if path.endswith(".EMACallback"):  # its docstring repeats the common options for LightningCLI's --help
        own, has_options = without_options(own), True
    parts.append(own.strip())
    if dataclasses.is_dataclass(thing) or hasattr(thing, "_fields"):
        parts.append(fields_of(thing))
    body = "\n\n".join(filter(None, parts))
    more = f"\nIt also takes the [keyword options](#{OPTIONS.lower().replace(' ', '-')}).\n" if has_options else ""
    if shared:
        more += f"\nIt shares these with the classes above: {', '.join(map(link, shared))}.\n"
    # Docstrings are plain text with indented sections, which Markdown would reflow.
    return f"{'#' * level} {path}\n" + (f"\n```\n{body}\n```\n" if body else "") + more


def list_item(path, exception):
    """An error or a warning that one sentence describes. Its bases are left out if the list's introduction has them."""
    bases = [f"`{base.__name__}`" for base in exception.__bases__ if base.__name__ not in ("Error", "EmadWarning")]
    return f"- `{path}`" + (f" ({', '.join(bases)})" if bases else "") + f": {exception.__doc__}"


def entries():
    """Yields the heading level, dotted name and object of each public name."""
    for module in map(importlib.import_module, MODULES):
        yield 2, module.__name__, module
        things = {name: getattr(module, name) for name in public_names(module)}
        for name, thing in sorted(things.items(), key=lambda item: order_of(*item)):
            yield 3, f"{module.__name__}.{name}", thing
            if inspect.isclass(thing):
                yield from (
                    (4, f"{module.__name__}.{name}.{member}", value) for member, value in members_of(thing).items()
                )


def description_of(path, member):
    """Equal for members of different classes that are called and described alike. Those without a docstring differ."""
    return entry(0, path.rpartition(".")[2], member, []) if member.__doc__ else id(member)


def order_of(name, thing):
    return name != "ModelEMA", is_exception(thing), name.endswith("Warning"), name.lower()


def is_exception(thing):
    return inspect.isclass(thing) and issubclass(thing, BaseException)


def main():
    sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "client/python"))
    for name, attributes in FRAMEWORKS.items():
        sys.modules[name] = types.ModuleType(name)
        vars(sys.modules[name]).update(
            {attribute: type(attribute, (), {}) for attribute in attributes}, __version__="999"
        )
    first = {}  # the entry that describes each method which several classes share
    kept, listed = [], []
    for level, path, thing in list(entries()):
        if is_exception(thing) and "\n" not in thing.__doc__:
            listed.append(list_item(path, thing))
        elif level == 4 and first.setdefault(description_of(path, thing), path) != path:
            next(shared for level, *_, shared in reversed(kept) if level == 3).append(
                first[description_of(path, thing)]
            )
        else:
            kept.append((level, path, thing, []))
    found = [entry(*arguments) for arguments in kept]
    first_exception = next(index for index, (_, _, thing, _) in enumerate(kept) if is_exception(thing))
    found.insert(first_exception, "\n".join([EXCEPTIONS, *listed, ""]))
    found.insert(
        1,
        f"### {OPTIONS}\n\nAll classes of `emad.torch` and both callbacks take "
        f"these.\n\n```\n{shared_options()}\n```\n",
    )
    contents = [f"- [{module}](#{module.replace('.', '')})" for module in MODULES]
    print("\n".join([INTRODUCTION, *contents, "", *found]), end="")


if __name__ == "__main__":
    main()
