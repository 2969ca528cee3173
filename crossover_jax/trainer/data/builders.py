"""Prepares the built-in data sets with TFDS' own builders, replacing the parts that need TensorFlow."""

import contextlib
import functools
import os
import pathlib
import sys
import tempfile
import types
from collections.abc import Callable, Iterator

import tensorflow_datasets as tfds
from tensorflow_datasets.core import shuffle
from tensorflow_datasets.core.read_only_builder import builder_from_files
from tensorflow_datasets.datasets.imagenet2012 import imagenet2012_dataset_builder as stock_imagenet
from tensorflow_datasets.image_classification import cifar as stock_cifar
from tensorflow_datasets.image_classification import mnist as stock_mnist

from crossover_jax.trainer import processes
from crossover_jax.trainer.data import cache, convert, raw, records, sources
from crossover_jax.trainer.data.corpora import CORPORA
from crossover_jax.trainer.data.host import allow_open_files
from crossover_jax.trainer.data.sources import DataMissing
from crossover_jax.trainer.data.tfds_metadata import without_imports
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path
from crossover_jax.trainer.files.workdir import METRICS
from crossover_jax.trainer.files.writers import keep_first, unfinished
from crossover_jax.trainer.quoting import for_shell

FEATURES = "features.json"  # TFDS takes a folder with this file for a prepared data set
IMAGE_ENDINGS = (".jpg", ".jpeg", ".png", ".webp", ".bmp", ".gif", ".tif", ".tiff")
Splits = dict[str, Callable[[], raw.Examples]]


def prepare(
    name: str,
    *,
    data_dir: str | pathlib.Path,
    manual_dir: str | pathlib.Path | None = None,
    from_tfrecord: str | pathlib.Path | None = None,
    num_shards: int | None = None,
) -> tfds.core.DatasetBuilder:
    """Prepare a built-in data set in `data_dir` unless it is there, and return its TFDS builder.

    Raw files come from `manual_dir`; for Fashion-MNIST they are found or fetched automatically. `from_tfrecord` is
    another data directory, where TFDS has prepared `name` as TFRecord; it is converted. `num_shards` is per split; None
    decides by size. Raises `DataMissing` with the commands to type if the files cannot be obtained or
    written, and `ValueError` for an unknown name or a corrupt file.

    Processes that a lock excludes take turns: one prepares and the others wait; if it cannot fetch the files, all fail.
    Others work apart, and the first result is kept. An interrupted preparation leaves at most a hidden folder, which a
    later one deletes. Any of the folders may be in a bucket; the work is then done in the cache folder of this host.
    """
    if name not in BUILDERS:
        raise ValueError(f"`name` must be one of {', '.join(BUILDERS)}, got {name!r}.")
    if num_shards is not None and num_shards < 1:
        raise ValueError(f"`num_shards` must be at least 1, got {num_shards}.")
    if (builder := find(name, data_dir)) is not None:
        return builder
    target = run_path("data_dir", data_dir)
    if not is_bucket(target):
        return _prepare_on_disk(name, pathlib.Path(target), target, manual_dir, from_tfrecord, num_shards)
    with cache.staging(target, name) as staging:
        builder = _prepare_on_disk(name, staging, target, manual_dir, from_tfrecord, num_shards)
        version_dir = pathlib.Path(builder.data_dir)
        # Upload `FEATURES` last, because it marks the data set as complete.
        files = sorted(version_dir.iterdir(), key=lambda file: file.name == FEATURES)
        cache.upload(files, target / name / version_dir.name)
    return find(name, data_dir)


def _prepare_on_disk(
    name: str,
    data_dir: pathlib.Path,
    destination: RunPath,
    manual_dir: str | pathlib.Path | None,
    from_tfrecord: str | pathlib.Path | None,
    num_shards: int | None,
) -> tfds.core.DatasetBuilder:
    """Prepare a data set in the local `data_dir`. Messages name `destination`, which may be a bucket."""
    with sources.writing(name, data_dir), _lock_preparation(data_dir, name) as has_failed, unfinished(data_dir) as own:
        if (builder := find(name, data_dir)) is not None:  # another process has prepared it in the meantime
            return builder
        # If every waiting process retried the download in turn, failing could take hours.
        if has_failed and manual_dir is None and from_tfrecord is None:
            raise sources.missing(
                name, str(destination), ["Another process has just tried in vain; its message says why."]
            )
        if from_tfrecord is not None:
            made = convert.convert(name, cache.ensure_local("from_tfrecord", from_tfrecord, [name]), own)
        else:
            made = _build(name, own, str(destination), manual_dir, num_shards)
        target = data_dir / made.relative_to(own)
        target.parent.mkdir(parents=True, exist_ok=True)
        keep_first(made, target)
    if (builder := find(name, data_dir)) is None:
        raise DataMissing(f"{target} must be a prepared data set or not exist: delete it, and prepare {name} again.")
    return builder


def open_builder(name: str, data_dir: str | pathlib.Path) -> tfds.core.DatasetBuilder | None:
    """Read the metadata of data set NAME[/CONFIG][:VERSION] in `data_dir`, or return None if it is not prepared."""
    folder = run_path("data_dir", data_dir)
    if is_bucket(folder) and not cache.list_objects(folder / name.partition(":")[0]):
        return None  # checked here, because TFDS would mistake a permission error for a missing folder
    try:
        with without_imports():
            return builder_from_files(name, data_dir=str(folder))
    except tfds.core.DatasetNotFoundError:
        return None


def find(name: str, data_dir: str | pathlib.Path, *, may_convert: bool = False) -> tfds.core.DatasetBuilder | None:
    """Return the builder of a prepared data set, or None.

    TFRecord, which `tfds.load` writes, has no random access. With `may_convert`, such a data set is converted into the
    cache; otherwise `DataMissing` is raised.
    """
    builder = open_builder(name, data_dir)
    if builder is not None and builder.info.file_format.value != "array_record":
        if may_convert:
            source = processes.digest(os.fsencode(os.path.abspath(builder.data_dir)))
            return prepare(name, data_dir=cache.folder() / "converted" / source, from_tfrecord=data_dir)
        raise DataMissing(
            f"{name} in {data_dir} is prepared as {builder.info.file_format.value}; training reads array_record.\n"
            "Convert it into another folder and pass that as data_dir:\n"
            f"  crossover-jax prepare {name} --data_dir NEW --from_tfrecord {for_shell(data_dir)}"
        )
    return builder


def folder_on_disk(builder: tfds.core.DatasetBuilder) -> str:
    """Return the local folder of a prepared data set. From a bucket, its files are copied to this host first."""
    folder = run_path("data_dir", str(builder.data_dir))
    if not is_bucket(folder):
        return os.fspath(folder)
    # Skip the .npz caches of decoded splits. They are valid only for the files on the disk where they were written.
    cache.download(folder, [each for each in cache.list_objects(folder) if not each.name.endswith(".npz")])
    return os.fspath(cache.cached_path(folder))


def require_own_folder(name: str, data_dir: str | pathlib.Path) -> None:
    """Raise `ValueError` if `data_dir` holds unrelated files, which the user probably wanted to train on."""
    folder = pathlib.Path(data_dir).expanduser()
    try:
        others = sorted(entry.name for entry in folder.iterdir() if not _belongs_in_data_dir(entry))
    except OSError:  # the folder is new, or `prepare` will report the problem
        return
    if others:
        raise ValueError(
            f"`--data_dir` must be a new folder or one of prepared data sets, for {name} to be written "
            f"there, got {data_dir}, which holds {others[0]}: name another or, to train on these files, pass "
            f"--data={for_shell(data_dir)} in its place."
        )


def require_no_own_images(name: str, data_dir: str | pathlib.Path) -> None:
    """Raise `ValueError` if `data_dir` also has class folders of images, which the user may mean instead of `name`."""
    classes = []
    with contextlib.suppress(OSError):  # a bucket, or a folder that cannot be listed
        for entry in sorted(pathlib.Path(data_dir).expanduser().iterdir()):
            has_images = any(file.suffix.lower() in IMAGE_ENDINGS for file in entry.glob("*"))
            if has_images and not _belongs_in_data_dir(entry):
                classes.append(entry.name)
    if len(classes) > 1:
        raise ValueError(
            f"`--data_dir` must hold only prepared data sets, got {data_dir}, which also has images, such as those of "
            f"{classes[0]}: to train on them, pass --data={for_shell(data_dir)} in its place. To train on {name}, pass "
            "--config.dataset.accept=unread"
        )


def _belongs_in_data_dir(entry: pathlib.Path) -> bool:
    """Return whether an entry is a data set's raw file, or was made by the system, TFDS, `prepare` or a run."""
    raw_files = [file + suffix for files in sources.RAW_FILES.values() for file in files for suffix in ("", ".gz")]
    known = {*BUILDERS, *(f"{corpus}.txt" for corpus in CORPORA), *raw_files, "downloads", "lost+found"}
    if entry.name.startswith(".") or entry.name in known:
        return True
    marks = ("*/dataset_info.json", "*/*/dataset_info.json", METRICS, "logs/process-*.log")
    return any(next(entry.glob(mark), None) for mark in marks)


def _build(
    name: str, folder: pathlib.Path, data_dir: str, manual_dir: str | pathlib.Path | None, num_shards: int | None
) -> pathlib.Path:
    """Write a data set for `data_dir` below `folder`, with a subclass of its stock builder, and return where it is."""
    stock, package, read = BUILDERS[name]
    with tempfile.TemporaryDirectory() as scratch:
        raw_paths = sources.raw_files(name, data_dir, cache.raw_folder(name, manual_dir), pathlib.Path(scratch))
        splits, label_names = read(raw_paths)
        is_large = name == "imagenet2012"
        if is_large:  # TFDS shuffles what exceeds 1 GB through temporary files
            allow_open_files(shuffle.BUCKETS_NUMBER, f"preparing {name}")

        # pyrefly: ignore[invalid-inheritance]  (the stock builder is chosen by name)
        class Offline(stock, skip_registration=True):
            pkg_dir_path = tfds.core.tfds_path(package)

            def _download_and_prepare(self, dl_manager, download_config):
                if label_names is not None:
                    self.info.features["label"].names = label_names
                if is_large:
                    super()._download_and_prepare(dl_manager, download_config)
                    return
                infos = [records.write_split(self, split, splits[split](), num_shards or 1) for split in splits]
                self.info.set_splits(tfds.core.SplitDict(infos))

            def _split_generators(self, dl_manager):
                return {split: self._generate_examples(examples) for split, examples in splits.items()}

            def _generate_examples(self, examples):
                return examples()

            def _log_download_bytes(self):
                print(f"{name}: preparing it in {data_dir}, once.", flush=True)  # TFDS would say "Unknown size" 4 times

            def _log_download_done(self):
                pass

        Offline.name = name
        tfds.display_progress_bar(sys.stderr.isatty())
        builder = Offline(data_dir=os.fspath(folder), file_format="array_record")
        with _shuffling_without_tensorflow():
            builder.download_and_prepare(
                download_dir=scratch,
                download_config=tfds.download.DownloadConfig(try_download_gcs=False, num_shards=num_shards),
            )
    return folder / name / pathlib.Path(builder.data_dir).name


@contextlib.contextmanager
def _shuffling_without_tensorflow() -> Iterator[None]:
    """Give TFDS' shuffler a mock of TensorFlow, which it uses only for the temporary files of data above 1 GB."""
    files = types.SimpleNamespace(GFile=open, exists=os.path.exists, remove=os.remove)
    # Catches nothing; `_build` has already increased the limit of open files.
    errors = types.SimpleNamespace(ResourceExhaustedError=())
    mock_tensorflow = types.SimpleNamespace(io=types.SimpleNamespace(gfile=files), errors=errors)
    shuffle_globals = vars(shuffle)
    tensorflow = shuffle_globals["tf"]
    shuffle_globals["tf"] = mock_tensorflow
    try:
        yield
    finally:
        shuffle_globals["tf"] = tensorflow


def _read_idx(name: str, files: list[pathlib.Path]) -> tuple[Splits, None]:
    """Return the example generators of an MNIST-style data set by split, and None for its label names."""
    data = [sources.read_checked(name, file) for file in files]
    return {
        "train": functools.partial(raw.idx_examples, *data[:2]),
        "test": functools.partial(raw.idx_examples, *data[2:]),
    }, None


def _read_cifar10(files: list[pathlib.Path]) -> tuple[Splits, list[str]]:
    """Return the example generators of CIFAR-10 by split, and its label names."""
    members = raw.cifar10_files(sources.read_checked("cifar10", files[0]))
    train = [members[f"data_batch_{i}.bin"] for i in range(1, 6)]
    return {
        "train": functools.partial(raw.cifar10_examples, "train", train),
        "test": functools.partial(raw.cifar10_examples, "test", [members["test_batch.bin"]]),
    }, members["batches.meta.txt"].decode().split()


def _read_imagenet(files: list[pathlib.Path]) -> tuple[Splits, None]:
    return {
        "train": functools.partial(raw.imagenet_train_examples, files[0]),
        "validation": functools.partial(raw.imagenet_validation_examples, files[1]),
    }, None


# name -> stock builder, the location of its README and citations within TFDS, and the reader of its raw files.
BUILDERS = {
    "fashion_mnist": (stock_mnist.FashionMNIST, "image_classification", functools.partial(_read_idx, "fashion_mnist")),
    "mnist": (stock_mnist.MNIST, "image_classification", functools.partial(_read_idx, "mnist")),
    "cifar10": (stock_cifar.Cifar10, "image_classification", _read_cifar10),
    "imagenet2012": (stock_imagenet.Builder, "datasets/imagenet2012", _read_imagenet),
}


@contextlib.contextmanager
def _lock_preparation(data_dir: pathlib.Path, name: str) -> Iterator[bool]:
    """Lock the preparation of a data set, and yield whether a process that this one waited for has failed.

    Failures are logged in a file that already exists, because NFS shows a file's new contents at once, but new files
    and folders only after a minute.
    """
    failures = data_dir / f".{name}.failures"
    failures.touch()
    earlier = failures.read_text()
    with cache.file_lock(data_dir / f".{name}.lock", f"prepares {name}"):
        try:
            yield failures.read_text() != earlier
        except Exception:
            with open(failures, "a") as log:
                log.write("failed\n")
            raise
