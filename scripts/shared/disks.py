"""File systems in images on loop devices, which can stall and lose power. They need root."""

import asyncio
import contextlib
import ctypes
import fcntl
import os
import struct
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

from scripts.shared.processes import Failure, wait_until

CLONE_NEWNS = 0x20000
EXT4_IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2
# The shell thaws the disk when its input ends, and so also after this process has been killed.
FREEZER = 'trap "" PIPE; fsfreeze --freeze "$0" || exit; echo frozen; read -r _; fsfreeze --unfreeze "$0"'
libc = ctypes.CDLL(None, use_errno=True)


def hide_mounts() -> None:
    """From now on, only this process and its children see what it mounts, which ends with them."""
    if libc.unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)


class Disk:
    """An ext4 file system at `folder`. Its image lies beside that, and stays for a diagnosis."""

    def __init__(self, folder: Path, mib: int) -> None:
        self.folder, self.image = folder, folder.with_suffix(".img")
        folder.mkdir(exist_ok=True)
        with self.image.open("xb") as image:
            image.truncate(mib << 20)
        options = ["-q", "-b", "4096", "-m", "0", "-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1"]
        subprocess.run(["mkfs.ext4", *options, self.image], check=True)
        subprocess.run(["mount", "-o", "loop,noinit_itable", self.image, folder], check=True)
        self.number = folder.stat().st_dev
        block = Path(f"/sys/dev/block/{os.major(self.number)}:{os.minor(self.number)}")
        if not self.image.samefile((block / "loop/backing_file").read_text().strip()):
            raise Failure(f"{folder} is not on {self.image}")
        self.device = f"/dev/{block.resolve().name}"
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

    def start_freezer(self) -> subprocess.Popen[bytes]:
        os.close(self.open_root())
        command, pipe = ["sh", "-c", FREEZER, str(self.folder)], subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True)

    def cut(self) -> None:
        """From now on nothing reaches the device: neither dirty pages nor the open transaction."""
        root = self.open_root()
        try:
            fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
        finally:
            os.close(root)

    def unmount(self) -> None:
        # The kernel closes the files of a ring some time after its process has ended.
        wait_until(
            lambda: not os.path.ismount(self.folder) or not libc.umount(bytes(self.folder)),
            f"{self.folder} is unmounted",
        )

    def remount(self) -> None:
        self.unmount()
        subprocess.run(["mount", "-t", "ext4", "-o", "noinit_itable", self.device, self.folder], check=True)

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
