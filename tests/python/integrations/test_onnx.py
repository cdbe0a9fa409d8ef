"""The averaged module as an ONNX file, by both of PyTorch's exporters."""

import peers
import pytest
import torch
from test_export import X, check_exports
from test_zoo import WITH_MODULES


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("dynamo", [True, False])
@pytest.mark.parametrize("case", WITH_MODULES, ids=lambda case: case.name)
def test_an_onnx_file_has_the_latest_ema(client, name, tmp_path, case, dynamo):
    reference, _ = peers.library("onnx.reference"), peers.library("onnxscript")

    def run(module):
        torch.onnx.export(module, (X,), tmp_path / "ema.onnx", input_names=["x"], dynamo=dynamo, verbose=False)
        return torch.from_numpy(reference.ReferenceEvaluator(str(tmp_path / "ema.onnx")).run(None, {"x": X.numpy()})[0])

    check_exports(client, name, case, "held" if case.name == "EMA" else "itself", run)
