"""Opens the location in --data or --eval_data: a folder or one table, on this host, in a bucket or on the Hub."""

import functools
import os
import pathlib

from crossover_jax.finetuning.data import hub_datasets
from crossover_jax.finetuning.data.images import decoding, packed, tables
from crossover_jax.finetuning.data.images.examples import join_few
from crossover_jax.finetuning.data.images.inventory import ARCHIVES
from crossover_jax.finetuning.data.images.listing import Folder, list_tree, printable
from crossover_jax.trainer.data import cache
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.files.paths import is_bucket, run_path


def open_location(flag: str, location: str | os.PathLike, revision: str | None, account: Account) -> Folder:
    """List the files at a local path, in a bucket or on the Hub as a folder tree. Raises `ValueError`."""
    if hub_datasets.is_hub(location):
        return _download_from_hub(flag, os.fspath(location), revision, account)
    return _list_folder_or_table(flag, location)


def _list_folder_or_table(flag: str, location: str | os.PathLike) -> Folder:
    target = run_path(flag, location)
    if not target.name.lower().endswith(tables.ENDINGS):
        return list_tree(flag, target)
    if is_bucket(target):
        cache.download(target, cache.list_objects(target))
    path = cache.cached_path(target) if is_bucket(target) else pathlib.Path(target).absolute()
    if not path.is_file() or not path.stat().st_size:
        return list_tree(flag, target)
    root = Folder(printable(str(target.parent)), path.parent, files=[path.name], is_remote=is_bucket(target))
    if not _holds_images(root, path.name):
        root = list_tree(flag, target.parent)
        _keep_images_and_table(root, path.name)
    root.table = path.name
    return root


def _holds_images(folder: Folder, file: str) -> bool:
    """Return whether a table stores the bytes of its images, and so needs no files beside it."""
    if not file.lower().endswith(packed.ENDINGS):
        return False
    table = packed.ArrowFile(folder, file)
    first_row = next(table.rows(table.image_columns()), {})
    return any(not isinstance(cell, dict) or cell["bytes"] for cell in first_row.values())


def _keep_images_and_table(root: Folder, table: str) -> None:
    """Remove all files from the listing except images and the table that the user has named."""
    for folder in root.walk():
        kept = {file for file in folder.files if tables.has_image_ending(file) or (folder, file) == (root, table)}
        folder.files = sorted(kept)
        folder.objects = [each for each in folder.objects if each.name.rpartition("/")[2] in kept]
        folder.hidden = []
    for folder in reversed(list(root.walk())):
        folder.folders = {name: below for name, below in folder.folders.items() if below.files or below.folders}


def _download_from_hub(flag: str, url: str, revision: str | None, account: Account) -> Folder:
    """Download a Hub data set and list it by its commit, since the cache also has files of other subsets."""
    snapshot = hub_datasets.snapshot(url, revision, wanted=lambda name: not name.lower().endswith(ARCHIVES))
    archives = [name for name in snapshot.skipped if name.lower().endswith(ARCHIVES)]
    advice = "download the data set, unpack it, and name its folder"
    if archives and not any(path.name.lower().endswith(decoding.ENDINGS + packed.ENDINGS) for path in snapshot.files):
        raise ValueError(f"`{flag}` must have image files or Parquet, got {url} with {join_few(archives)}: {advice}.")
    if snapshot.skipped:
        report = functools.partial(account.doubt, "unread") if archives else account.note
        report("file", f"of {url} not downloaded", join_few(snapshot.skipped), count=len(snapshot.skipped))
    root = Folder(url.rstrip("/"), snapshot.folder, is_remote=True)
    if snapshot.folder.is_file():
        root = Folder(url.rpartition("/")[0], snapshot.folder.parent, table=snapshot.folder.name, is_remote=True)
    declared = {split: set(paths) for split, paths in snapshot.splits.items()}
    for path in sorted(snapshot.files):
        folder = root.add(path.relative_to(root.path).parts)
        splits = [split for split, paths in declared.items() if path in paths]
        if folder is not None and len(splits) == 1:  # a table that belongs to several splits is assigned to none
            folder.splits[path.name] = splits[0]
    return root
