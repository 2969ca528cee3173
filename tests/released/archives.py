"""Unpacking what released versions stored."""

import tarfile


def unpack_archive(path, folder):
    with tarfile.open(path) as archive:
        # Python warns without a filter from 3.12 on, but has none before 3.11.4, and Debian 12 ships 3.11.2.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
