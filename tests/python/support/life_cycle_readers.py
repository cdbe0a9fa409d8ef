"""The routes by which a version is read. life_cycle_checks.py takes them in turn, and expects the same of each.

A reader takes an episode, a name, a profile, and a step or None for the best accuracy. It returns the weights, or raises Missing.
"""

from __future__ import annotations

import ctypes
import http.client
import json
import os
import subprocess
import warnings
from contextlib import closing
from urllib.parse import quote

import emad
from conftest import BUILD, WAIT_SECONDS, port_of
from emad import _library
from emad._base import abi as _abi
from emad._connection import link_of
from state_files import read_weights, weights_in


class Missing(Exception):
    """The daemon has said that there is no such version."""


def emactl(episode, *arguments):
    command = [BUILD / "emactl", "--socket", episode.daemon.url, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)


def best_model(scores):
    if not scores["accuracy"]["best"]["model"]:
        raise Missing("the best version is not on disk")
    return scores["accuracy"]["best"]["model"]


def by_python(episode, name, profile, step):
    try:
        with episode.client.view(name, profile, step=step, best="accuracy" if step is None else None) as view:
            return view["w"].copy()
    except emad.NoVersionError as error:
        raise Missing(error) from None


def by_c(episode, name, profile, step):
    """Calls the library without what the Python package adds."""
    library, client, view, info = (
        _library.load(),
        link_of(episode.client).pointer(),
        ctypes.c_void_p(),
        _abi.CViewInfo(),
    )
    rest = ctypes.byref(_abi.CViewOptions(0, -1)), ctypes.byref(view)
    try:
        if step is None:
            _library.check(
                library.emad_view_open_with(
                    client, best_model(episode.client.scores(name)).encode(), profile.encode(), *rest
                )
            )
        else:
            _library.check(library.emad_view_open_step(client, name.encode(), profile.encode(), step, *rest))
        _library.check(library.emad_view_info(view, ctypes.byref(info)))
        return weights_in(ctypes.string_at(info.image, info.image_bytes))
    except emad.NoVersionError as error:
        raise Missing(error) from None
    finally:
        library.emad_view_close(view)


def by_emactl(episode, name, profile, step):
    path = episode.daemon.directory / "exported"
    path.unlink(missing_ok=True)
    done = emactl(
        episode,
        "export",
        *([name, profile, "--best", "accuracy"] if step is None else [f"{name}@{step}", profile]),
        "-o",
        path,
    )
    if done.returncode == os.EX_NOINPUT:
        raise Missing(done.stderr)
    assert done.returncode == 0, done.stderr
    return read_weights(path)


def by_http(episode, name, profile, step):
    def get(model, rest=""):
        with closing(
            http.client.HTTPConnection("127.0.0.1", port_of(episode.daemon), timeout=WAIT_SECONDS)
        ) as connection:
            connection.request("GET", f"/v1/models/{quote(model, safe='')}{rest}")
            answer = connection.getresponse()
            body = answer.read()
        if answer.status == 404:
            raise Missing(body)
        assert answer.status == 200, body
        return body

    return weights_in(
        get(
            best_model(json.loads(get(name))["scores"]) if step is None else f"{name}@{step}", f"/{profile}.safetensors"
        )
    )


READERS = (by_python, by_c, by_emactl, by_http)


def posthoc_by_python(episode, name):
    """The snapshot= files that Client.tune would combine."""
    directories = emad._tune.find_run(episode.client, episode.client.export, name).directories
    files = (
        path
        for directory in directories
        for pattern in ("*.safetensors", "*/*.safetensors")
        for path in directory.glob(pattern)
    )
    return [path for path in files if ".old-" not in path.parent.name]


def posthoc_step(episode, name, std, step):
    """A post-hoc EMA with the length of one of the run's profiles is that profile's snapshot."""
    path = episode.daemon.directory / "exported"
    path.unlink(missing_ok=True)
    done = emactl(episode, "posthoc", name, "--std", std, "--step", step, "-o", path)
    assert done.returncode == 0, done.stderr
    return read_weights(path)


def score_by_emactl(episode, name, version, accuracy, lower):
    """Evaluates the newest version with `emactl watch`, and warns as View.score does."""
    options = (
        "--until-step",
        version.step,
        "--dir",
        episode.daemon.directory,
        "--score",
        f"accuracy={'min' if lower else 'max'}",
    )
    done = emactl(episode, "watch", f"{name}:ema", "--json", *options, "--exec", f"echo accuracy: {accuracy!r}")
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["step"] == version.step and version.has("ema", read_weights(result["file"])), (
        f"{name}: emactl watch has not given {version}"
    )
    os.unlink(result["file"])
    for text in result["warnings"]:
        warnings.warn(text, emad.MetricWarning, stacklevel=1)
