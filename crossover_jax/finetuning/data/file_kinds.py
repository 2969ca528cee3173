"""Tells which of the files that no reader knows may hold data."""

import mimetypes
import pathlib

FEW_FILES = 3  # so many files of a kind are taken for what accompanies the data, such as scripts or a cover
_TYPES = mimetypes.MimeTypes()  # Python's own table, which unlike the system's is the same on every host


def is_medium(name: str) -> bool:
    """Return whether a file's name is that of a picture, a sound or a film."""
    return (_TYPES.guess_type(name, strict=False)[0] or "").startswith(("image/", "audio/", "video/"))


def is_binary(path: pathlib.Path) -> bool:
    """Return whether a regular file begins with a zero byte among others, unlike text."""
    try:
        if not path.is_file():  # opening a named pipe would wait for ever
            return False
        with open(path, "rb") as file:
            beginning = file.read(1024)
    except OSError:
        return False
    return b"\0" in beginning and not beginning.startswith((b"\xff\xfe", b"\xfe\xff"))  # UTF-16 has them too
