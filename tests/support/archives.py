"""Unpack a trusted tar archive on every supported Python."""

import tarfile


def unpack_tar(path, target):
    with tarfile.open(path) as archive:
        # Python before 3.11.4 has no filters, and 3.12 and 3.13 warn if none is chosen.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(target)
