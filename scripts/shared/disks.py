"""File systems in images on loop devices, which can stall and lose power. They need root."""

import asyncio
import contextlib
import ctypes
import errno
import fcntl
import os
import random
import struct
import subprocess
import time
from collections.abc import AsyncIterator
from pathlib import Path

from scripts.shared.processes import Failure, wait_until

CLONE_NEWNS = 0x20000
# ext4 and XFS have long had this call, and btrfs has it in the newest kernels.
IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2
# The options of `mkfs` and of `mount`.
FILE_SYSTEMS = {
    "ext4": (["-b", "4096", "-m", "0", "-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1"], "noinit_itable"),
    "xfs": (["-K"], "defaults"),
    "btrfs": (["-K"], "defaults"),
}
SECTOR_BYTES = 512
# The shell thaws the disk when its input ends, and so also after this process has been killed.
FREEZER = 'trap "" PIPE; fsfreeze --freeze "$0" || exit; echo frozen; read -r _; fsfreeze --unfreeze "$0"'
libc = ctypes.CDLL(None, use_errno=True)


def hide_mounts() -> None:
    """From now on, only this process and its children see what it mounts, which ends with them."""
    if libc.unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)


class CannotCut(Exception):
    """The kernel cannot shut this file system down, so no power cut can be tried on it."""


class Disk:
    """A file system at `folder`. By default its image lies beside that, and stays for a diagnosis."""

    def __init__(self, folder: Path, mib: int, kind: str = "ext4", image: Path | None = None) -> None:
        self.folder, self.image = folder, image or folder.with_suffix(".img")
        folder.mkdir(exist_ok=True)
        with self.image.open("r+b" if image else "xb") as file:
            file.truncate(mib << 20)
        options, mount_options = FILE_SYSTEMS[kind]
        self.mount = ["mount", "-t", kind, "-o", mount_options]
        subprocess.run([f"mkfs.{kind}", "-q", *options, self.image], check=True)
        subprocess.run([*self.mount, "-o", "loop", self.image, folder], check=True)
        self.number = folder.stat().st_dev
        source = ["findmnt", "--noheadings", "--output", "SOURCE", "--mountpoint", str(folder)]
        self.device = subprocess.run(source, check=True, capture_output=True, text=True).stdout.strip()
        self.block = Path("/sys/block") / Path(self.device).name
        if not self.image.samefile((self.block / "loop/backing_file").read_text().strip()):
            raise Failure(f"{folder} is not on {self.image}")
        # The kernel frees the loop device when it is neither mounted nor open.
        self.holder = os.open(self.device, os.O_RDONLY)

    def open_root(self) -> int:
        """Without the mount, a cut or a freeze would hit the machine's own file system."""
        root = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY)
        if os.fstat(root).st_dev != self.number:
            os.close(root)
            raise Failure(f"{self.image} is not mounted")
        return root

    def flush(self) -> None:
        subprocess.run(["sync", "--file-system", self.folder], check=True)

    def flushes(self) -> int:
        """How often the device has been flushed."""
        return int((self.block / "stat").read_text().split()[15])

    def start_freezer(self) -> subprocess.Popen[bytes]:
        os.close(self.open_root())
        command, pipe = ["sh", "-c", FREEZER, str(self.folder)], subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True)

    def cut(self) -> None:
        """From now on nothing reaches the device: neither dirty pages nor the open transaction."""
        root = self.open_root()
        try:
            fcntl.ioctl(root, IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
        except OSError as error:
            if error.errno != errno.ENOTTY:
                raise
            raise CannotCut(f"this kernel cannot shut down the file system of {self.image.name}") from error
        finally:
            os.close(root)

    def unmount(self) -> None:
        # The kernel closes the files of a ring some time after its process has ended.
        # EINVAL says that it is not mounted. `ismount` cannot tell, as XFS fails a `stat` after a cut.
        wait_until(
            lambda: not libc.umount(bytes(self.folder)) or ctypes.get_errno() in (errno.EINVAL, errno.ENOENT),
            f"{self.folder} is unmounted",
        )

    def remount(self) -> None:
        self.unmount()
        subprocess.run([*self.mount, self.device, self.folder], check=True)
        # btrfs takes a new number with each mount.
        self.number = self.folder.stat().st_dev

    def read_fresh_files(self) -> dict[tuple[Path, int], bytes]:
        """The files that have just been written, by path and inode, with what is only in the cache."""
        files, since = {}, time.time() - 1
        for path in self.folder.rglob("*"):
            if path.is_file() and (status := path.stat()).st_mtime > since:
                files[path, status.st_ino] = path.read_bytes()
        return files

    def tear(self, before_cut: dict[tuple[Path, int], bytes]) -> int:
        """Lets a random half of the sectors arrive that a cut has dropped. Gives the number of such files."""
        torn = 0
        for (path, inode), cached in before_cut.items():
            if not path.exists() or path.stat().st_ino != inode or path.read_bytes().startswith(cached):
                continue
            torn += 1
            with path.open("r+b", buffering=0) as file:
                for at in range(0, len(cached), SECTOR_BYTES):
                    if random.random() < 0.5:
                        os.pwrite(file.fileno(), cached[at : at + SECTOR_BYTES], at)
                os.fsync(file.fileno())
        return torn

    def close(self) -> None:
        self.unmount()
        os.close(self.holder)


@contextlib.asynccontextmanager
async def frozen(*disks: Disk) -> AsyncIterator[None]:
    """During the block, each write to these disks waits."""
    shells = []
    try:
        for disk in disks:
            # A freeze first writes all dirty pages, which would lengthen the stall.
            await asyncio.to_thread(disk.flush)
        for disk in disks:
            shells.append(disk.start_freezer())
        for shell in shells:
            assert shell.stdout
            if not await asyncio.to_thread(shell.stdout.readline):
                raise Failure("a disk cannot be frozen")
        yield
    finally:
        for shell in shells:
            assert shell.stdin
            shell.stdin.close()
        for shell in shells:
            shell.wait()
