"""Models from a stand-in for the Hub, and from a bucket."""

import hashlib
import json
import shutil

import huggingface_hub
import numpy as np
import pytest
from huggingface_hub import constants, scan_cache_dir
from huggingface_hub.utils._shared_blobs import publish_blob_to_shared_store

from crossover_jax import trainer
from crossover_jax.finetuning.huggingface import pretrained, repository, tensors
from crossover_jax.finetuning.revisions import pin_revisions
from crossover_jax.trainer.configs.config import freeze
from tests.finetuning import hub_server
from tests.finetuning.language import tiny

hub = hub_server.hub
NAME = "me/model"


@pytest.fixture
def commit(hub, tmp_path):
    folder = tiny.write("qwen2", tmp_path / "model")
    (folder / "consolidated.safetensors").write_text("for another framework")
    return hub.publish(NAME, folder)


def as_a_new_process(hub):
    repository._resolved.clear()
    hub.requests.clear()


def test_the_hub_is_asked_once_and_not_at_all_for_a_cached_commit(hub, commit):
    assert pretrained.open_model(NAME).revision == commit
    assert [request for request in hub.requests if commit not in request] == [f"GET /api/models/{NAME}/revision/main"]
    assert not any("consolidated" in request for request in hub.requests)
    as_a_new_process(hub)
    assert pretrained.open_model(f"{NAME}@{commit}").stored
    assert hub.requests == []
    (cached,) = scan_cache_dir(constants.HF_HUB_CACHE).repos
    assert cached.refs["main"].commit_hash == commit


@pytest.mark.parametrize("faults", [[429, 429], [503], [None, 429]], ids=str)
def test_a_passing_failure_is_waited_for(faults, hub, commit):
    hub.faults = list(faults)
    assert pretrained.open_model(NAME).tokenizer.has_template
    assert hub.faults == []


@pytest.mark.parametrize(
    ("name", "fault", "message"),
    [
        (NAME, 402, r"HTTP 402 Payment Required\): You have downloaded 9 TB\.$"),
        (NAME, 403, r"HTTP 403 Forbidden\): give your token"),
        (NAME, 429, r"HTTP 429 Too Many Requests\): set HF_TOKEN"),
        (NAME, 502, r"HTTP 502 Bad Gateway\): check the network"),
        ("me/modle", None, "HTTP 404 .* check the spelling"),
        (f"{NAME}@v9", None, "no such branch"),
    ],
)
def test_a_lasting_failure_is_named(name, fault, message, hub, commit):
    hub.faults = [fault] * 9
    with pytest.raises(ValueError, match=message):
        pretrained.open_model(name)


@pytest.mark.parametrize("most", [0, 1000, 1500])
def test_a_list_of_files_that_the_hub_has_cut_is_completed(most, hub):
    files, commit = {f"folder/{number:04}.png": b"" for number in range(3000)}, "a" * 40
    hub.revisions["dataset", NAME, commit] = commit, files
    hub.most_siblings = most
    cached = repository._listing_path(NAME, commit, "dataset")
    cached.parent.mkdir(parents=True)
    cached.write_text(json.dumps(list(files)[:most]))
    assert repository.snapshot(NAME, commit, kind="dataset").files == tuple(files)
    as_a_new_process(hub)
    assert repository.snapshot(NAME, commit, kind="dataset").files == tuple(files)
    assert hub.requests == []


def test_a_page_of_the_list_that_stalls_is_requested_again_and_then_named(hub, monkeypatch, capsys):
    files, commit = {f"{number:04}.png": b"" for number in range(1500)}, "a" * 40
    hub.revisions["dataset", NAME, commit] = commit, files
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 0.3)
    hub.faults = [None, None, *[hub_server.SILENCE] * 3]
    with pytest.raises(ValueError, match=r"does not serve it \(ReadTimeout"):
        repository.snapshot(NAME, commit, kind="dataset")
    assert "waiting for the Hub" in capsys.readouterr().err
    monkeypatch.setattr(repository, "RETRIES", 20)  # on a busy machine, sound pages may be late too
    hub.faults = [None, None, hub_server.SILENCE]
    assert repository.snapshot(NAME, commit, kind="dataset").files == tuple(files)


@pytest.mark.parametrize("error", [RuntimeError, ConnectionError, TimeoutError])
def test_a_failed_transfer_of_xet_is_tried_again_and_then_named(error, hub, commit, monkeypatch):
    download, failures = huggingface_hub.hf_hub_download, [error("Task error")] * 5

    def fail_at_first(*args, **kwargs):
        if failures:
            raise failures.pop()
        return download(*args, **kwargs)

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", fail_at_first)
    with pytest.raises(ValueError, match=r"Task error.*HF_HUB_DISABLE_XET=1"):
        repository.snapshot(NAME).download(["config.json"])
    assert repository.snapshot(NAME).download(["config.json"])[0].is_file()


def test_a_mute_hub_does_not_hold_a_cached_model(hub, commit, monkeypatch, capsys):
    pretrained.open_model(NAME)
    as_a_new_process(hub)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.1)
    hub.faults = [hub_server.SILENCE] * 9
    assert pretrained.open_model(NAME).revision == commit
    assert f"taking commit {commit} from the cache" in capsys.readouterr().err


def test_half_a_model_in_the_cache_is_not_taken_for_a_whole_one(hub, commit):
    repository.snapshot(NAME).download(["config.json"])
    as_a_new_process(hub)
    hub.faults = [403] * 9
    with pytest.raises(ValueError, match=r"of the model me/model is not in the cache, .*HTTP 403"):
        pretrained.open_model(NAME, with_weights=False)


def test_an_adapter_and_its_base_are_both_pinned(hub, commit, tmp_path):
    adapter = hub.publish("me/adapter", tiny.write("adapter", tmp_path / "adapter", base_model_name_or_path=NAME))
    config = trainer.load_config(model="me/adapter", data="chat.jsonl")
    config = pin_revisions(freeze(config))
    assert (config["model.revision"], config["model.base_revision"]) == (adapter, commit)


def test_weights_in_the_hubs_shared_store_are_not_hashed_again(hub, commit, tmp_path, monkeypatch):
    expected = tensors.digest(tensors.read_folder(tmp_path / "model"))
    stored = pretrained.open_model(NAME).stored
    for number, blob in enumerate({tensor.path.resolve() for tensor in stored.values()}):
        assert publish_blob_to_shared_store(
            blob_path=str(blob),
            xet_hash=str(number) * 64,
            cache_dir=constants.HF_HUB_CACHE,
            expected_size=blob.stat().st_size,
        )
    monkeypatch.delattr(hashlib, "file_digest")
    assert tensors.digest(stored) == expected


def test_a_model_in_a_bucket_is_that_of_its_folder_also_after_it_was_replaced(bucket, tmp_path, monkeypatch):
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    for name in ("llama", "qwen2"):  # one file, then shards
        folder = tiny.write(name, tmp_path / "model")
        for path in folder.iterdir():
            (bucket / path.name).write_bytes(path.read_bytes())
        model = pretrained.open_model(f"{bucket}/")
        assert (model.revision, model.fields) == (None, json.loads((folder / "config.json").read_text()))
        for tensor, expected in tensors.read_folder(folder).items():
            np.testing.assert_array_equal(model.stored[tensor], expected)
        shutil.rmtree(folder)
        bucket.rmtree()
    with pytest.raises(ValueError, match="below which there is nothing"):
        pretrained.open_model(str(bucket))
