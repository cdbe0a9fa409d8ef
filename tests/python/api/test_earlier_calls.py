"""Calls of the library that programs of earlier releases have, and the package makes no more."""

from __future__ import annotations

import ctypes

import emad
import numpy as np
from emad import _library
from emad._base import abi as _abi


def test_a_step_is_published_when_its_voter_agrees_and_without_what_he_leaves_out(
    client: emad.Client, name: str
) -> None:
    def snapshot(value: float) -> dict[str, np.ndarray]:
        return {"w": np.full(3, value, np.float32), "v": np.full(2, value, np.float32)}

    with client.trainer(name, snapshot(0), profiles={"latest": "constant:decay=0"}) as trainer:
        library, model = trainer._library, name.encode()
        _library.check(library.emad_voters(trainer._open_handle(), 7, 1, -1))
        for step, left_out in ((1, []), (2, [b"v"])):
            trainer.push(step, snapshot(step))
            verdict = _abi.CVerdict()
            _library.check(library.emad_verdict(client._link.pointer(), model, 7, 0, step, -1, ctypes.byref(verdict)))
            assert _library.OUTCOMES[verdict.outcome] == "read"
            assert client.view(name).step == step - 1
            vote = ctypes.byref(_abi.CVote(7, 0, step, None, verdict.instance))
            if left_out:
                names = (ctypes.c_char_p * 1)(*left_out)
                _library.check(
                    library.emad_vote_without(client._link.pointer(), model, vote, names, 1, _abi.EMAD_VOTE_WAIT, -1)
                )
            else:
                _library.check(library.emad_vote(client._link.pointer(), model, vote, _abi.EMAD_VOTE_WAIT, -1))
            with client.view(name) as view:
                assert (view.step, view["w"][0], view["v"][0]) == (step, step, 1)
