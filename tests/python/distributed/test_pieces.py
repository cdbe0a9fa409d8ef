"""Ranks of which one holds several boxes of a tensor, and another one nothing."""

import emad
import numpy as np
import pytest


def test_a_rank_may_hold_several_boxes_of_a_tensor_and_none_of_a_scalar(client, name):
    # The rows of q, k and v are halved each, as tensor-parallel attention does.
    fused = np.arange(24.0).reshape(6, 4)
    count = np.array(7, "i8")

    def open_rank(rank):
        boxes = [emad.Piece((6, 4), (row, 0)) for row in range(rank, 6, 2)]
        return client.trainer(
            name,
            {"count": count, "qkv": parts(rank)},
            profiles={"ema": "constant:decay=0"},
            buffers=["count"],
            rank=rank,
            world=2,
            pieces={"qkv": boxes} if rank else {"qkv": boxes, "count": []},
        )

    def parts(rank):
        return [fused[row : row + 1] for row in range(rank, 6, 2)]

    with open_rank(0) as first, open_rank(1) as second:
        assert first.payload_bytes == 3 * 4 * 8
        assert second.payload_bytes == 3 * 4 * 8 + 8
        fused += 1
        for rank, trainer in enumerate((first, second)):
            trainer.push(1, {"count": count, "qkv": parts(rank)})
        second.flush()
        with client.view(name) as view:
            assert view.step == 1
            np.testing.assert_array_equal(view["qkv"], fused)
            assert view["count"] == 7 and view["count"].shape == ()
        with pytest.raises(ValueError, match="'qkv' has 3 pieces"):
            first.push(2, {"count": count, "qkv": fused})


def test_boxes_of_one_rank_that_overlap_are_refused(client, name):
    row = np.zeros((1, 4), "f4")
    pieces = {"w": [emad.Piece((2, 4), (0, 0))] * 2}
    with pytest.raises(emad.ManifestError, match="the shards of rank 0 overlap"):
        client.trainer(name, {"w": [row, row]}, pieces=pieces)
