"""Unpack a trusted tar archive."""

import tarfile


def unpack_tar(path, target):
    with tarfile.open(path) as archive:
        archive.extractall(target)
