#!/usr/bin/env python3
"""
Proves that calls and includes go one way: which folder of the daemon's core and of the library may call which,
which layer of the Python package may import which, and that no files of C and no modules of the Python package
call each other in a circle.
A module is a source with its header.
"""

from __future__ import annotations

import ast
import importlib.util
import os
import re

import lint

# From the lowest to the highest; "" is what lies beside the folders.
FOLDERS = {
    "daemon/core/": (
        "common",
        "config",
        "average",
        "model",
        "state",
        "catalog",
        "store",
        "lifecycle",
        "adopt",
        "report",
        "requests",
        "http",
        "service",
        "",
    ),
    "client/": (
        "connection",
        "memory",
        "files",
        "join",
        "stored",
        "sums",
        "push",
        "view",
        "",
        "runs",
        "ema",
        "emactl",
        "examples",
    ),
    "client/emactl/": (
        "terminal",
        "requests",
        "tensors",
        "files",
        "copy",
        "watch",
        "publish",
        "verify",
        "explain",
        "doctor",
        "commands",
        "",
    ),
}
PACKAGE = "client/python/emad/"
# The folders and the root's modules, from the lowest to the highest.
PACKAGE_LAYERS = (
    "_errors",
    "_warn",
    "_programs",
    "_base",
    "_library",
    "_lacks",
    "_tensors",
    "_push",
    "_device",
    "_models",
    "_files",
    "_ranks",
    "_connection",
    "_scores",
    "_sums",
    "_emactl",
    "_view",
    "_evaluator",
    "_watch",
    "_publish",
    "_trainer",
    "_calls",
    "_tune",
    "_client",
    "_group",
    "_ema",
    "_adapters",
    "_drop_ins",
    "migrate",
    "torch",
    "lightning",
    "transformers",
    "ultralytics",
    "__init__",
)
# These import only PyTorch, so any layer may use them.
PACKAGE_BOTTOM = ("emad._device.accelerator", "emad._device.pieces")
# What everybody may use; nothing there calls anybody.
BOTTOM = ("daemon/core/host", "daemon/core/peer", "daemon/core/failpoint")
# Folders whose modules must not call each other in a circle.
GROUPS = ("proto/", "daemon/core/", "daemon/io/", "daemon/", "client/emactl/", "client/")

# The name of a function whose body follows, or of a table, at the start of a line and visible to other files.
FUNCTION = re.compile(r"^(?!static|typedef|#|extern)[a-z][\w \t]*[ *]\**(\w+)\([^;{]*?\)[^;{()]*\n\{", re.M)
TABLE = re.compile(
    r"^(?!static|typedef|#|extern)(?:const )?(?:struct |enum |char |size_t |u?int\w* )[\w *]*?(\w+)(?:\[[^\]]*\])* =",
    re.M,
)
INLINE = re.compile(r"^static inline [\w *]*?\**(\w+)\(", re.M)
TYPE = re.compile(r"\b(?:struct|enum) \w+")
WORD = re.compile(r"\b[A-Za-z_]\w+\b")
INCLUDE = re.compile(r'^#include "([^"]+)"', re.M)

ENGINE_PART = re.compile(r"engine\.(session|pusher|reader|resumer|shadow)\b")
WHOLE_STORE = re.compile(r"""get_group_store|_get_default_store\(|_whole_store|\b\w+Store\(|["']emad/""")
SHADOWED = ("modules", "parameters", "named_parameters", "buffers", "named_buffers")
# These call what the classes that they stand in for call, or try PyTorch out on a layer of their own.
AS_THE_ORIGINALS = ("_models/own_function.py", "_adapters/diffusers.py", "_models/live.py")

Edges = dict[str, dict[str, set[str]]]


def module_of(path: str) -> str:
    return os.path.splitext(path)[0]


def calls(files: dict[str, str]) -> Edges:
    """For each module those that it calls, with the names that it calls them by."""
    code = {path: lint.code_only(text) for path, text in files.items() if path.endswith((".c", ".h"))}
    owner = {}
    for path, text in code.items():
        patterns = (FUNCTION, TABLE) if path.endswith(".c") else (INLINE,)
        for pattern in patterns:
            owner.update((name, module_of(path)) for name in pattern.findall(text) if name != "main")
    edges: Edges = {}
    for path, text in code.items():
        called = edges.setdefault(module_of(path), {})
        if path.endswith(".c"):
            for name in set(WORD.findall(TYPE.sub("", text))) & owner.keys():
                if owner[name] != module_of(path):
                    called.setdefault(owner[name], set()).add(name)
    return edges


def folder_of(module: str, root: str) -> str:
    """The folder right below root that the module lies in; "" for root itself."""
    folder, slash, _ = module.removeprefix(root).partition("/")
    return folder if slash else ""


def check_folders(files: dict[str, str]) -> list[str]:
    findings = []
    for root, folders in FOLDERS.items():
        for module, called in calls({path: text for path, text in files.items() if path.startswith(root)}).items():
            folder = folder_of(module, root)
            if folder not in folders:
                findings.append(f"{module}: {folder}/ has no place among {', '.join(filter(None, folders))}")
                continue
            for other, names in called.items():
                above = folder_of(other, root)
                if other not in BOTTOM and (module in BOTTOM or folders.index(above) > folders.index(folder)):
                    findings.append(f"{module}.c: calls up, {other}: {', '.join(sorted(names))}")
    return findings


def check_includes(files: dict[str, str]) -> list[str]:
    """Headers beside the folders are for everybody: they declare what the whole offers, and what it needs."""
    findings = []
    for root, folders in FOLDERS.items():
        for path in (path for path in files if path.startswith(root) and path.endswith((".c", ".h"))):
            above = set(folders[folders.index(folder_of(path, root)) + 1 :]) - {""}
            included = (other for other in INCLUDE.findall(files[path]) if other.startswith(root))
            findings += [
                f"{path}: includes {other}, which is above" for other in included if folder_of(other, root) in above
            ]
    return findings


def layer_of(module: str) -> str:
    return f"{module}.__init__".split(".")[1]


def check_package(files: dict[str, str]) -> list[str]:
    findings = []
    for module, imported in imports(files).items():
        layer = layer_of(module)
        if layer not in PACKAGE_LAYERS:
            findings.append(f"{module}: {layer} has no place in PACKAGE_LAYERS of tests/lint/order.py")
            continue
        above = PACKAGE_LAYERS if module in PACKAGE_BOTTOM else PACKAGE_LAYERS[PACKAGE_LAYERS.index(layer) + 1 :]
        upward = [other for other in imported if layer_of(other) in above and other not in PACKAGE_BOTTOM]
        findings += [f"{module}: imports {other}, which is above" for other in upward]
    return findings


def check_adapters(files: dict[str, str]) -> list[str]:
    adapters = {
        path: text for path, text in files.items() if path.startswith(PACKAGE + "_adapters/") and path.endswith(".py")
    }
    return [
        f"{path}: reaches through the engine to its {part}"
        for path, text in adapters.items()
        for part in ENGINE_PART.findall(text)
    ]


def check_members(files: dict[str, str]) -> list[str]:
    sources = {path: text for path, text in files.items() if path.startswith(PACKAGE) and path.endswith(".py")}
    return [
        f"{path}:{node.lineno}: a model may shadow {node.func.attr}(): use _models/members.py"
        for path, text in sources.items()
        if not path.endswith(AS_THE_ORIGINALS)
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr in SHADOWED
        and not ast.unparse(node.func.value).endswith(("source", "weights"))
    ]


def check_store_keys(files: dict[str, str]) -> list[str]:
    """torchrun keeps its store when it restarts the ranks, so a key without the launch may hold a stale value."""
    return [
        f"{path}: {found} bypasses rendezvous.store(), which puts the launch into every key"
        for path, text in files.items()
        if path.startswith(PACKAGE) and path.endswith(".py") and not path.endswith("_ranks/rendezvous.py")
        for found in WHOLE_STORE.findall(text)
    ]


def check_reading(files: dict[str, str]) -> list[str]:
    """Record is immutable, so its `reading` can only be set by that keyword."""
    return [
        f"{path}: sets what a read returns, as only the functions of _ema/resume/events.py may"
        for path, text in files.items()
        if path.startswith(PACKAGE + "_ema/") and path.endswith(".py") and not path.endswith("/resume/events.py")
        if re.search(r"\breading=", text)
    ]


def circles(edges: Edges) -> list[list[str]]:
    """Modules that call each other, however long the way (Tarjan's strongly connected components)."""
    found: list[list[str]] = []
    index: dict[str, int] = {}
    low: dict[str, int] = {}
    stack: list[str] = []

    def visit(module: str) -> None:
        index[module] = low[module] = len(index)
        stack.append(module)
        for other in edges.get(module, {}):
            if other not in index:
                visit(other)
                low[module] = min(low[module], low[other])
            elif other in stack:
                low[module] = min(low[module], index[other])
        if low[module] == index[module]:
            circle = stack[stack.index(module) :]
            del stack[stack.index(module) :]
            if len(circle) > 1:
                found.append(sorted(circle))

    for module in edges:
        if module not in index:
            visit(module)
    return found


def check_circles(files: dict[str, str]) -> list[str]:
    findings = []
    for number, group in enumerate(GROUPS):
        inner = GROUPS[:number]
        part = {path: text for path, text in files.items() if path.startswith(group) and not path.startswith(inner)}
        edges = calls(part)
        findings += [circle_text(edges, circle) for circle in circles(edges)]
    return findings


def circle_text(edges: Edges, circle: list[str]) -> str:
    ways = [f"{a} -> {b} ({', '.join(sorted(edges[a][b]))})" for a in circle for b in circle if b in edges[a]]
    return f"{', '.join(circle)} call each other: {'; '.join(ways)}"


def python_module(path: str) -> str:
    """The name by which the module in this file is imported."""
    return module_of(path).removeprefix("client/python/").removesuffix("/__init__").replace("/", ".")


def imports(files: dict[str, str]) -> Edges:
    """For each module of the package those that it imports anywhere, in functions and for annotations too."""
    known = {python_module(path): path for path in files if path.startswith(PACKAGE) and path.endswith(".py")}
    edges: Edges = {}
    for module, path in known.items():
        folder = module if path.endswith("/__init__.py") else module.rpartition(".")[0]
        found = edges[module] = {}
        for node in ast.walk(ast.parse(files[path])):
            names = []
            if isinstance(node, ast.Import):
                names = [(alias.name, alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                origin = importlib.util.resolve_name("." * node.level + (node.module or ""), folder)
                names = [(f"{origin}.{alias.name}", alias.name) for alias in node.names]
            for full, name in names:
                other = full if full in known else full.rpartition(".")[0]
                if other in known and other != module:
                    found.setdefault(other, set()).add(name)
    return edges


def check_python_circles(files: dict[str, str]) -> list[str]:
    edges = imports(files)
    return [circle_text(edges, circle) for circle in circles(edges)]


if __name__ == "__main__":
    lint.main([
        lint.Rule(
            "folders", check_folders,
            {
                "daemon/core/model/low.c": "void low(void)\n{\n\thigh();\n}\n",
                "daemon/core/requests/high.c": "void high(void)\n{\n}\n",
            },
            {"daemon/core/model/planted.c": "void low(void)\n{\n\tstore_submit();\n}\n"},
            {"daemon/core/catalog/planted.c": "void low(void)\n{\n\tstore_submit();\n}\n"},
            {"daemon/core/elsewhere/planted.c": "void planted(void)\n{\n}\n"},
        ),
        lint.Rule(
            "includes", check_includes,
            {"daemon/core/model/planted.h": '#include "daemon/core/requests/call.h"\n'},
            {"client/join/planted.h": '#include "client/stored/stored_run.h"\n'},
        ),
        lint.Rule(
            "package", check_package,
            {PACKAGE + "_device/planted.py": "from .._ranks.boxes import Box\n"},
            {PACKAGE + "_ranks/planted.py": "def f():\n    from .._client import Client\n"},
            {PACKAGE + "_scores.py": "from ._group import shards\n"},
            {PACKAGE + "_device/pieces.py": "from .._errors import Error\n"},
            {PACKAGE + "_planted.py": ""},
            {PACKAGE + "_elsewhere/planted.py": ""},
        ),
        lint.Rule("members", check_members, {PACKAGE + "_models/planted.py": "list(model.buffers())\n"}),
        lint.Rule("adapters", check_adapters, {PACKAGE + "_adapters/planted.py": "self._engine.pusher.count\n"}),
        lint.Rule("reading", check_reading, {PACKAGE + "_ema/planted.py": "session.commit(reading=Reading())\n"}),
        lint.Rule(
            "store keys", check_store_keys,
            {PACKAGE + "_group/planted.py": "store = torch.distributed.group.WORLD.get_group_store()\n"},
            {PACKAGE + "_group/planted.py": 'store.add(f"emad/made/{name}", 1)\n'},
        ),
        lint.Rule(
            "circles", check_circles,
            {"daemon/io/a.c": "int one(void)\n{\n\treturn two();\n}\n", "daemon/io/b.c": "int two(void)\n{\n\treturn one();\n}\n"},
        ),
        lint.Rule(
            "circles in Python", check_python_circles,
            {PACKAGE + "_a.py": "from ._b import f\n", PACKAGE + "_b.py": "def f():\n    from . import _a\n"},
            {PACKAGE + "_push/_a.py": "from .._b import f\n", PACKAGE + "_b.py": "import emad._push._a\n"},
        ),
    ])  # fmt: skip
