"""A FUSE file system with the one file `image`, whose fsync only sleeps.

    slow_file.py FOLDER SECONDS

It ends when FOLDER is unmounted. The bytes lie in a file without a name, beside FOLDER.
"""

import errno
import os
import stat
import sys
import tempfile
import time
from pathlib import Path

import fuse  # type: ignore[import-not-found]

fuse.fuse_python_api = (0, 2)


class SlowFile(fuse.Fuse):  # type: ignore[misc]
    def __init__(self, backing: int, flush_s: float) -> None:
        super().__init__()
        self.backing, self.flush_s = backing, flush_s

    def getattr(self, path: str) -> object:
        if path == "/":
            return fuse.Stat(st_mode=stat.S_IFDIR | 0o700, st_nlink=2)
        if path == "/image":
            return fuse.Stat(st_mode=stat.S_IFREG | 0o600, st_nlink=1, st_size=os.fstat(self.backing).st_size)
        return -errno.ENOENT

    def truncate(self, _path: str, size: int) -> None:
        os.ftruncate(self.backing, size)

    def read(self, _path: str, size: int, offset: int) -> bytes:
        return os.pread(self.backing, size, offset)

    def write(self, _path: str, data: bytes, offset: int) -> int:
        return os.pwrite(self.backing, data, offset)

    def fsync(self, _path: str, _is_data_only: int) -> None:
        time.sleep(self.flush_s)


def main() -> None:
    folder, flush_s = sys.argv[1:]
    with tempfile.TemporaryFile(dir=Path(folder).parent) as backing:
        server = SlowFile(backing.fileno(), float(flush_s))
        # A loop device sends one request at a time.
        server.multithreaded = False
        server.parse([folder, "-f", "-o", "big_writes"], errex=1)
        server.main()


if __name__ == "__main__":
    main()
