"""The other tests replace the hash of a checkpoint's files, so this one covers it."""

from pinfold.engines.identity import identify_model_weights


def test_fingerprint_equals_that_of_release_0_11(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "model.safetensors").write_bytes(bytes(range(256)))
    (tmp_path / "README.md").write_text("not a part of the weights")
    assert identify_model_weights(str(tmp_path)) == ("local", "08ca96318e0ac8f00a622d1607572194")
