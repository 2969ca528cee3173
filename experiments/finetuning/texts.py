"""Writes four kinds of text, one for each site: `python -m experiments.finetuning.texts FOLDER`.

dictionary.txt  the GNU Collaborative International Dictionary of English (Debian's dict-gcide; GPL 2 or later)
bible.txt       the King James Bible (bible-kjv; public domain)
german.txt      German quotations (fortunes-de; GPL 2 or later)
python.txt      the top-level modules of this Python's standard library (PSF License)
"""

import argparse
import gzip
import pathlib
import subprocess
import sys
import sysconfig
from collections.abc import Sequence

PACKAGES = "dict-gcide bible-kjv fortunes-de"
CHARACTERS = 1_500_000  # of each text


def read_texts() -> dict[str, str]:
    dictionary = gzip.decompress(pathlib.Path("/usr/share/dictd/gcide.dict.dz").read_bytes())
    modules = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    texts = {
        "dictionary": dictionary,
        "bible": subprocess.check_output(["bible", "-f", "gen1:1-rev22:21"]),
        "german": pathlib.Path("/usr/share/games/fortunes/de/zitate").read_bytes(),
        "python": b"\n".join(path.read_bytes() for path in modules),
    }
    return {name: text.decode(errors="ignore") for name, text in texts.items()}


def middle(text: str, length: int) -> str:
    """Without prefaces and licences.

    >>> middle("preface TEXT licence", 4), middle("short", 9)
    ('TEXT', 'short')
    """
    start = max(len(text) - length, 0) // 2
    return text[start : start + length]


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=pathlib.Path)
    folder = parser.parse_args(argv).folder
    try:
        texts = read_texts()
    except FileNotFoundError as error:
        sys.exit(f"error: {error.filename} is missing: run `apt-get install {PACKAGES}`.")
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        (folder / f"{name}.txt").write_text(middle(text, CHARACTERS), encoding="utf-8")


if __name__ == "__main__":
    main()
