"""Repositories without splits in their cards. With the library `datasets`, this prints what it makes of them:

python tests/finetuning/data/hub_layouts.py > tests/finetuning/data/datasets.jsonl
"""

import json
import pathlib
import tempfile

LAYOUTS = [
    "train.jsonl test_public.jsonl",
    "sft_train_v2.jsonl sft_test.jsonl",
    "data/train-00000-of-00001.jsonl raw/dump.jsonl raw/train.jsonl",
    "data/train-00000-of-00001-ab1.jsonl data/test-00000-of-00001-cd2.jsonl data/extra-00000-of-00001.jsonl dev.jsonl",
    "train.jsonl config.json requirements.txt",
    "chats.jsonl config.json notes.txt",
    "train.jsonl more.jsonl",
    "en_train/a.jsonl en_train/b.jsonl my-dev/a.jsonl train_old.jsonl",
    "a/train1.jsonl b/2train.jsonl a/x.valid.jsonl b/testing.jsonl",
    "training.jsonl evaluation_v1.jsonl",
    "contest.jsonl latest.jsonl restrain.jsonl",
    "train.jsonl train.txt val.jsonl trainval.jsonl",
]


def write(folder, names):
    """Write a data set's files, each of which holds its own name."""
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps({"text": name}) if ".json" in name else name)
    return folder


if __name__ == "__main__":
    import datasets

    for layout in LAYOUTS:
        with tempfile.TemporaryDirectory() as scratch:
            root = write(pathlib.Path(scratch, "set"), layout.split())
            splits = datasets.load_dataset(str(root), cache_dir=f"{scratch}/cache")
            texts = {split: sorted(rows["text"]) for split, rows in splits.items()}
        print(json.dumps({"datasets": datasets.__version__, "files": layout, **texts}))
