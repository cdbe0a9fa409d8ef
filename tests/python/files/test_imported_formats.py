"""An import is the EMA that the file has, however it was saved, and an intact file is not called damaged."""

import io
import json
import pickle
import zipfile

import emad
import emad.migrate
import numpy
import pytest
import torch
from torch import nn

safetensors = pytest.importorskip("safetensors.torch")


def network():
    return nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 4))


def assert_loads(path, state, **options):
    loaded = emad.migrate.load(path, **options)
    torch.testing.assert_close(loaded.tensors, dict(state), rtol=0, atol=0)
    return loaded


@pytest.mark.parametrize("protocol", range(1, pickle.HIGHEST_PROTOCOL + 1))
@pytest.mark.parametrize("is_zip", [False, True])
def test_every_pickle_protocol_is_imported_and_merged(tmp_path, protocol, is_zip):
    state = network().state_dict()
    torch.save({"model_ema": state}, tmp_path / "a.pt", pickle_protocol=protocol, _use_new_zipfile_serialization=is_zip)
    assert_loads(tmp_path / "a.pt", state)
    if protocol > 1 or is_zip:
        emad.merge([tmp_path / "a.pt"] * 2, tmp_path / "merged.pt")
        torch.testing.assert_close(torch.load(tmp_path / "merged.pt", weights_only=False)["model_ema"], state)


@pytest.mark.parametrize("key", ["model", "model_state_dict", "generator", "net_g"])
def test_a_list_gets_the_names_of_the_weights_beside_it(tmp_path, key):
    averaged = network()
    ema = {"decay": 0.9, "num_updates": 7, "shadow_params": list(averaged.parameters()), "collected_params": None}
    torch.save({key: network().state_dict(), "critic": nn.Linear(5, 1).state_dict(), "ema": ema}, tmp_path / "a.pt")
    assert assert_loads(tmp_path / "a.pt", averaged.state_dict()).updates == 7


def test_an_average_that_has_not_begun_is_refused():
    model = network()
    averaged = torch.optim.swa_utils.AveragedModel(model)
    checkpoint = {"model": model.state_dict(), "swa_model": averaged.state_dict()}
    assert_loads(checkpoint, model.state_dict())
    model[0].weight.data.add_(1)
    with pytest.raises(emad.ArgumentError, match="key='model'"):
        emad.migrate.load(checkpoint)
    assert_loads(checkpoint, model.state_dict(), key="model")


def test_a_pruned_file_of_stable_diffusion_gives_its_weights():
    state = {f"model.{key}": value for key, value in network().state_dict().items()}
    left = {"model_ema.decay": torch.tensor(0.9999), "model_ema.num_updates": torch.tensor(9)}
    assert state.keys() <= emad.migrate.load({**state, **left}).tensors.keys()


class OfTpu:
    """Pickles as torch_xla's tensors do."""

    def __init__(self, tensor):
        self.tensor = tensor

    def __reduce__(self):
        return torch._utils._rebuild_device_tensor_from_cpu_tensor, (self.tensor, self.tensor.dtype, "xla:0", False)


def test_tensors_of_a_tpu_are_loaded_to_the_cpu(tmp_path):
    state = network().state_dict()
    torch.save({key: OfTpu(value) for key, value in state.items()}, tmp_path / "a.pt")
    assert_loads(tmp_path / "a.pt", state)


def test_a_directory_gives_the_count_whatever_index_is_left_over(run, tmp_path):
    averaged = torch.optim.swa_utils.AveragedModel(network())
    for _ in range(3):
        averaged.update_parameters(network())
    safetensors.save_file(averaged.state_dict(), tmp_path / "model.safetensors")
    index = {"weight_map": dict.fromkeys(averaged.state_dict(), "model-00001-of-00002.safetensors")}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index))
    assert assert_loads(tmp_path, averaged.module.state_dict()).updates == 3
    assert run("merge", tmp_path, "-n").returncode == 0


def saved_by(save):
    data = io.BytesIO()
    save(data)
    return data.getvalue()


def as_keras(file):
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("config.json", "{}")


OTHER_FORMATS = {
    "a.npz": saved_by(lambda file: numpy.savez(file, w=numpy.ones(30))),
    "a.npy": saved_by(lambda file: numpy.save(file, numpy.ones(30))),
    "a.keras": saved_by(as_keras),
    "a.onnx": b"\x08\x08\x12\x07pytorch\x1a\x052.1.0:\x00",
    "a.msgpack": b"\x81\xa6params\x81\xa6kernel\xc7\x00\x01",
}


@pytest.mark.parametrize("file", OTHER_FORMATS)
def test_an_intact_file_of_another_format_is_not_called_damaged(tmp_path, file):
    path = tmp_path / file
    path.write_bytes(OTHER_FORMATS[file])
    for call in (emad.migrate.load, lambda path: emad.merge([path], None)):
        with pytest.raises(emad.Error) as raised:
            call(path)
        assert "damaged" not in str(raised.value).replace(str(path), "") and "again" not in str(raised.value)
