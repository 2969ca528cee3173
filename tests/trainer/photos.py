"""Made-up photos. Needs only numpy and Pillow, so that the interpreter of transformers can import it too."""

import numpy as np
from PIL import Image

COLOURS = {"cat": (200, 40, 40), "dog": (40, 200, 40), "eel": (40, 40, 200)}


def photo(seed, width=48, height=36, colour=(128, 128, 128)):
    """Generate an image of smooth blotches around a colour, without any symmetry."""
    blotches = np.random.RandomState(seed).normal(colour, 35, (5, 6, 3)).clip(0, 255).astype(np.uint8)
    return Image.fromarray(blotches).resize((width, height), Image.Resampling.BICUBIC)


def write(folder, counts, seed=0):
    """Write `counts[name]` different PNGs of several sizes to each sub-folder `name`, tinted as `COLOURS` says."""
    for name, count in counts.items():
        (folder / name).mkdir(parents=True, exist_ok=True)
        colour = COLOURS.get(name.rpartition("/")[2], (128, 128, 128))
        for number in range(count):
            seed += 1
            photo(seed, 30 + seed % 20, 44 - seed % 13, colour).save(folder / name / f"{number}.png")
    return folder
