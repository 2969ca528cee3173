"""Describes how a classifier's images are resized and normalized.

This is stored with the weights, because another preprocessing would cost accuracy silently.
"""

import dataclasses

IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)
FILTERS = ("nearest", "box", "bilinear", "hamming", "bicubic", "lanczos")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Preprocessing:
    """How an image of any size becomes the model's input of `height` × `width` pixels.

    The image is resized so that its shorter side is `shorter_side`, and its centre is cut out. If `shorter_side` is
    None, the whole image is resized to the input size, whatever its aspect ratio. `resample` names a filter of Pillow.
    `mean` and `std` are per channel, of pixels scaled to [0, 1]; one channel is grey, and three are RGB. `pixel_range`
    has the values of black and white in images of more than 8 bits; None selects the usual range of each file's type.
    Raises `ValueError`.
    """

    height: int
    width: int
    shorter_side: int | None
    mean: tuple[float, ...] = IMAGENET_MEAN
    std: tuple[float, ...] = IMAGENET_STD
    resample: str = "bilinear"
    pixel_range: tuple[float, float] | None = None

    def __post_init__(self) -> None:
        sizes = (self.height, self.width)
        if not all(type(size) is int and size >= 1 for size in sizes):
            raise ValueError(f"height and width must be positive integers, got {sizes}")
        if self.shorter_side is not None and self.shorter_side < max(sizes):
            raise ValueError(f"the shorter side must be at least the crop of {sizes}, got {self.shorter_side}")
        if len(self.mean) not in (1, 3) or len(self.std) != len(self.mean) or min(self.std) <= 0:
            raise ValueError(f"1 or 3 channels must have a mean and a positive deviation, got {self.mean}, {self.std}")
        if self.resample not in FILTERS:
            raise ValueError(f"the filter must be one of {', '.join(FILTERS)}, got {self.resample!r}")
        if self.pixel_range is not None:
            black, white = map(float, self.pixel_range)
            if not black < white:
                raise ValueError(f"black must be below white, got {self.pixel_range}")
            object.__setattr__(self, "pixel_range", (black, white))  # JSON gives a list

    @property
    def channels(self) -> int:
        return len(self.mean)

    @property
    def shape(self) -> tuple[int, int, int]:
        return self.height, self.width, self.channels

    def in_grey(self) -> "Preprocessing":
        """Return this preprocessing for greyscale images."""
        mean = round(sum(self.mean) / self.channels, 4)
        std = round(sum(self.std) / self.channels, 4)
        return dataclasses.replace(self, mean=(mean,), std=(std,))

    def resized(self, size: int) -> "Preprocessing":
        """Return this preprocessing for inputs of `size` × `size` pixels that show the same part of an image.

        >>> Preprocessing(height=224, width=224, shorter_side=256).resized(112).shorter_side
        128
        """
        shorter_side = None
        if self.shorter_side is not None:
            shorter_side = self.shorter_side * size // max(self.height, self.width)
        return dataclasses.replace(self, height=size, width=size, shorter_side=shorter_side)

    def describe(self) -> str:
        """Describe the colours, resizing and cropping in words.

        >>> Preprocessing(height=224, width=224, shorter_side=256).describe()
        'RGB, resized to a shorter side of 256 pixels (bilinear) and cut to the central 224 x 224'
        """
        colours = "grey" if self.channels == 1 else "RGB"
        if self.pixel_range is not None:
            black, white = self.pixel_range
            colours += f" (with more than 8 bits, {black:g} is black and {white:g} is white)"
        if self.shorter_side is None:
            return f"{colours}, resized to {self.height} x {self.width} pixels ({self.resample})"
        return (
            f"{colours}, resized to a shorter side of {self.shorter_side} pixels ({self.resample}) and cut to the "
            f"central {self.height} x {self.width}"
        )


OF_IMAGENET = Preprocessing(height=224, width=224, shorter_side=256)
