"""Converts between our `Preprocessing` and the image processor configs of transformers and timm."""

import pathlib
import re
from collections.abc import Mapping
from typing import Any

import numpy as np
from PIL import Image

from crossover_jax.finetuning.huggingface import hub
from crossover_jax.trainer.files.model_files import read_json, write_json
from crossover_jax.trainer.models.preprocessing import Preprocessing

FILE = "preprocessor_config.json"
CONVNEXT_CROPS_BELOW = 384  # from this size on, ConvNext's processor resizes the whole image without cropping
DEFAULTS = {  # default settings of each supported processor; ResNets nearly always use ConvNext's
    "ConvNext": {"size": 384, "crop_pct": 0.875, "resample": 3, "image_mean": 0.5, "image_std": 0.5},
    "ViT": {"size": 224, "resample": 2, "image_mean": 0.5, "image_std": 0.5},
    "Bit": {
        "size": 224,
        "do_center_crop": True,
        "crop_size": 224,
        "resample": 3,
        "image_mean": (0.48145466, 0.4578275, 0.40821073),
        "image_std": (0.26862954, 0.26130258, 0.27577711),
    },
}


def read(path: pathlib.Path, channels: int) -> Preprocessing:
    """Parse a preprocessor_config.json into our `Preprocessing`.

    Raises `ValueError` for all that is not implemented.
    """
    given = {key: value for key, value in read_json(path).items() if value is not None}
    processor = given.get("image_processor_type") or given.get("feature_extractor_type") or "ConvNext"
    kind = re.sub(r"(ImageProcessor|FeatureExtractor).*", "", str(processor))
    try:
        if kind not in DEFAULTS:
            raise ValueError(f"the processor must be that of {', '.join(DEFAULTS)}, got {processor}")
        fields = DEFAULTS[kind] | given
        if not fields.get("do_resize", True) or fields.get("do_pad"):
            raise ValueError("it must resize images, and must not pad them")
        for key in ("size", "crop_size", "crop_pct", "rescale_factor"):
            if isinstance(fields.get(key), str):
                raise ValueError(f"`{key}` must be a number, got {fields[key]!r}")
        height, width, shorter_side = _parse_resize_and_crop(kind, fields)
        mean, std = _parse_mean_and_std(fields, channels)
        resample = Image.Resampling(fields["resample"]).name.lower()
        return Preprocessing(
            height=height,
            width=width,
            shorter_side=shorter_side,
            mean=mean,
            std=std,
            resample=resample,
            pixel_range=given.get("pixel_range"),
        )
    except (ValueError, TypeError, KeyError, ZeroDivisionError) as error:
        raise ValueError(f"{path} cannot be followed ({error}): correct it in a copy of the model's folder.") from None


def read_timm_config(name: str, config: Mapping[str, Any]) -> Preprocessing:
    """Parse timm's evaluation transform, at the training resolution, into our `Preprocessing`.

    Raises `ValueError` for all that is not implemented.
    """
    try:
        fields = config.get("pretrained_cfg", config)
        _, size, width = fields["input_size"]
        if size != width or fields.get("crop_mode", "center") != "center":
            raise ValueError("it must crop a central square")
        return Preprocessing(
            height=size,
            width=size,
            shorter_side=_shorter_side(size, fields.get("crop_pct", 0.875)),
            mean=_broadcast_to_channels(fields["mean"], 3),
            std=_broadcast_to_channels(fields["std"], 3),
            resample=fields.get("interpolation", "bicubic"),
        )
    except (ValueError, TypeError, KeyError, ZeroDivisionError) as error:
        raise ValueError(f"`pretrained_cfg` in the {hub.CONFIG} of {name} cannot be followed ({error}).") from None


def write(folder: pathlib.Path, preprocessing: Preprocessing) -> None:
    """Write a preprocessor_config.json that is equivalent to `preprocessing`.

    It names ConvNext's processor where possible, as most ResNets do, and otherwise ViT's or BiT's.
    """
    fields = {
        "do_resize": True,
        "resample": int(Image.Resampling[preprocessing.resample.upper()]),
        "do_rescale": True,
        "rescale_factor": 1 / 255,
        "do_normalize": True,
        "image_mean": preprocessing.mean,
        "image_std": preprocessing.std,
        "do_convert_rgb": preprocessing.channels == 3,
    }
    if preprocessing.pixel_range is not None:  # transformers keeps this field, and does not apply it
        fields["pixel_range"] = preprocessing.pixel_range
    size = {"height": preprocessing.height, "width": preprocessing.width}
    if preprocessing.shorter_side is None:
        fields |= {"image_processor_type": "ViTImageProcessor", "size": size}
    else:
        crop_pct = preprocessing.height / preprocessing.shorter_side
        convnext = {"size": {"shortest_edge": preprocessing.height}, "crop_pct": crop_pct}
        if _parse_resize_and_crop("ConvNext", convnext) == (
            preprocessing.height,
            preprocessing.width,
            preprocessing.shorter_side,
        ):
            fields |= {"image_processor_type": "ConvNextImageProcessor", **convnext}
        else:
            fields |= {
                "image_processor_type": "BitImageProcessor",
                "size": {"shortest_edge": preprocessing.shorter_side},
                "do_center_crop": True,
                "crop_size": size,
            }
    write_json(folder / FILE, fields)


def _parse_resize_and_crop(kind: str, fields: Mapping[str, Any]) -> tuple[int, int, int | None]:
    """Return a processor's output height and width, and the shorter side to which it resizes before cropping."""
    size = fields["size"]
    if isinstance(size, int) and kind != "ViT":
        size = {"shortest_edge": size}
    if isinstance(size, dict):
        size = {key: value for key, value in size.items() if value is not None}
    is_by_side = isinstance(size, dict) and set(size) == {"shortest_edge"}
    crops = bool(fields.get("do_center_crop"))
    if kind == "ConvNext":
        if is_by_side and not crops:
            side = size["shortest_edge"]
            return side, side, _shorter_side(side, fields["crop_pct"]) if side < CONVNEXT_CROPS_BELOW else None
    elif is_by_side and crops:
        return *_parse_height_and_width(fields["crop_size"]), size["shortest_edge"]
    elif not is_by_side and not crops:
        return *_parse_height_and_width(size), None
    raise ValueError(f"`size` {size} with `do_center_crop` {crops} is not implemented for the processor of {kind}")


def _shorter_side(size: int, crop_pct: float) -> int:
    """Return the side to resize to, so that a crop of `size` covers the fraction `crop_pct`."""
    if not 0 < crop_pct <= 1:
        raise ValueError(f"`crop_pct` must be above 0 and at most 1, got {crop_pct}")
    return int(size / crop_pct)


def _parse_height_and_width(size: Any) -> tuple[int, int]:
    if isinstance(size, int):
        return size, size
    if isinstance(size, dict):
        return size["height"], size["width"]
    height, width = size
    return height, width


def _parse_mean_and_std(fields: Mapping[str, Any], channels: int) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and standard deviation for pixels in [0, 1], whatever range the processor scales them to."""
    white = 255 * fields.get("rescale_factor", 1 / 255) if fields.get("do_rescale", True) else 255
    if not fields.get("do_normalize", True):
        return (0.0,) * channels, (1 / white,) * channels
    mean = tuple(value / white for value in _broadcast_to_channels(fields["image_mean"], channels))
    std = tuple(value / white for value in _broadcast_to_channels(fields["image_std"], channels))
    return mean, std


def _broadcast_to_channels(values: Any, channels: int) -> tuple[float, ...]:
    if np.size(values) not in (1, channels):
        raise ValueError(f"mean and deviation must have one value for each of {channels} channels, got {values}")
    return tuple(np.broadcast_to(np.asarray(values, float), channels).tolist())
