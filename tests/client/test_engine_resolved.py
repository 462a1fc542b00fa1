"""What a worker resolves while it loads a model, and which checkpoints have one set of weights."""

import json
from types import SimpleNamespace

from pinfold.engines.identity.loaders import has_one_set_of_safetensors
from pinfold.engines.identity.resolved import choose_config, describe_device, read_loaded_config


class Config(SimpleNamespace):
    def to_dict(self):
        return vars(self)


def test_loaded_config_counts_unless_only_derived_fields_changed():
    typed = {"text": {"theta": 1}}
    assert choose_config(typed, {"text": {"theta": 1, "architectures": ["A"]}}) == typed
    for text in ({"theta": 2}, {"theta": 1, "new": False}, {}):
        assert choose_config(typed, {"text": text}) == {"text": text}


def test_language_models_own_copy_of_the_config_counts():
    text = Config(theta=1)
    engine = SimpleNamespace(hf_config=Config(text=text), hf_text_config=text)

    def read(theta):
        children = {"language_model": SimpleNamespace(config=Config(theta=theta))}
        return read_loaded_config(engine, SimpleNamespace(named_children=children.items))

    assert read(1) == {"text": {"theta": 1}}
    assert read(1) != read(2) != read(3)


def test_devices_of_one_architecture_are_equal():
    def describe(name, minor):
        platform = SimpleNamespace(
            device_name="rocm",
            get_device_name=lambda _: name,
            get_device_capability=lambda _: minor and SimpleNamespace(major=9, minor=minor),
        )
        return describe_device(platform, 0)

    assert describe("MI300X", 4) == describe("MI325X", 4) != describe("MI355X", 5)
    assert describe("one", None) != describe("other", None)


def test_file_outside_the_index_is_another_set_of_weights(tmp_path):
    (tmp_path / "1.safetensors").touch()
    index = {"weight_map": {"weight": "1.safetensors"}}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index))
    assert has_one_set_of_safetensors(str(tmp_path))
    (tmp_path / "model.safetensors").touch()
    assert not has_one_set_of_safetensors(str(tmp_path))
    assert not has_one_set_of_safetensors("hub/model")
