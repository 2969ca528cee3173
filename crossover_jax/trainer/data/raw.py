"""Reads raw files as `(key, example)` pairs with the features of TFDS' own builders, without TensorFlow.

Images are yielded as encoded bytes: TFDS would call TensorFlow to encode an array.
"""

import io
import pathlib
import tarfile
from collections.abc import Iterator

import imagecodecs
import numpy as np
import tensorflow_datasets as tfds
from jaxtyping import UInt8
from PIL import Image
from tensorflow_datasets.datasets.imagenet2012 import imagenet2012_dataset_builder as stock_imagenet

Examples = Iterator[tuple[int | str, dict]]


def parse_idx(data: bytes) -> UInt8[np.ndarray, "..."]:
    """Parse an IDX file of bytes: two zero bytes, type 8, the number of dimensions, their sizes, then the data.

    >>> parse_idx(bytes([0, 0, 8, 1, 0, 0, 0, 2, 7, 9]))
    array([7, 9], dtype=uint8)
    """
    if data[:3] != b"\x00\x00\x08":
        raise ValueError(f"An IDX file of bytes must start with 00 00 08, got {data[:3].hex(' ')}.")
    shape = np.frombuffer(data, ">u4", count=data[3], offset=4)
    return np.frombuffer(data, np.uint8, offset=4 + 4 * data[3]).reshape(shape)


def idx_examples(images: bytes, labels: bytes) -> Examples:
    """Yield the examples of one split of MNIST or Fashion-MNIST."""
    for i, (image, label) in enumerate(zip(parse_idx(images), parse_idx(labels), strict=True)):
        yield i, {"image": _encode_png(image), "label": int(label)}


def _encode_png(image: UInt8[np.ndarray, "..."]) -> bytes:
    """Encode an image as an uncompressed PNG: compressing would take longer than the rest of the preparation."""
    return bytes(imagecodecs.png_encode(np.ascontiguousarray(image), level=0, filter=imagecodecs.PNG.FILTER.NONE))


def cifar10_files(archive: bytes) -> dict[str, bytes]:
    """Extract the files of cifar-10-binary.tar.gz (184 MB) into a dict by name."""
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {pathlib.PurePath(m.name).name: _read_tar_member(tar, m) for m in tar if m.isfile()}


def cifar10_examples(split: str, batches: list[bytes]) -> Examples:
    """Yield a split's examples from CIFAR-10's records: a label, then 1024 bytes each of red, green and blue."""
    records = np.concatenate([np.frombuffer(batch, np.uint8).reshape(-1, 3073) for batch in batches])
    images = records[:, 1:].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)
    for i, (image, label) in enumerate(zip(images, records[:, 0], strict=True)):
        yield i, {"id": f"{split}_{i:05d}".encode(), "image": _encode_png(image), "label": int(label)}


def imagenet_train_examples(path: pathlib.Path) -> Examples:
    """Yield the examples of ILSVRC2012_img_train.tar, which has one tar per class, named by its WordNet number."""
    with tarfile.open(path) as outer:
        for member in outer:
            # Read through the outer file. Otherwise 150 MB per class would be copied into memory first.
            with tarfile.open(fileobj=outer.extractfile(member)) as inner:
                for file in inner:
                    yield (
                        file.name,
                        _make_rgb_jpeg_example(
                            file.name, _read_tar_member(inner, file), member.name.removesuffix(".tar")
                        ),
                    )


def _read_tar_member(tar: tarfile.TarFile, member: tarfile.TarInfo) -> bytes:
    file = tar.extractfile(member)
    if file is None:
        raise ValueError(f"{member.name} of {tar.name} must be a file; copy or download the archive again.")
    return file.read()


def imagenet_validation_labels() -> list[str]:
    """Read TFDS' list of the classes of the 50,000 validation images, in the order of their file names."""
    return tfds.core.tfds_path("datasets/imagenet2012/validation_labels.txt").read_text().split()


def imagenet_validation_examples(path: pathlib.Path) -> Examples:
    """Yield the examples of ILSVRC2012_img_val.tar. Raises `ValueError` if an image is missing."""
    labels = imagenet_validation_labels()
    with tarfile.open(path) as tar:
        names = sorted(tar.getnames())
    if len(names) != len(labels):
        raise ValueError(f"{path} must hold {len(labels)} images, got {len(names)}; copy or download it again.")
    label_of = dict(zip(names, labels, strict=True))
    with tarfile.open(path) as tar:
        for file in tar:
            yield file.name, _make_rgb_jpeg_example(file.name, _read_tar_member(tar, file), label_of[file.name])


# 22 training images are CMYK JPEGs, and one is a PNG with the wrong name. Decoders that expect RGB would fail on them.
_NOT_RGB_JPEG = frozenset([*stock_imagenet.CMYK_IMAGES, *stock_imagenet.PNG_IMAGES])


def _make_rgb_jpeg_example(name: str, data: bytes, label: str) -> dict:
    if name in _NOT_RGB_JPEG:
        buffer = io.BytesIO()
        Image.open(io.BytesIO(data)).convert("RGB").save(buffer, "JPEG", quality=100, subsampling=0)
        data = buffer.getvalue()
    return {"file_name": name, "image": data, "label": label}
