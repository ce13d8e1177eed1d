"""Boot the guest in qemu, without a network or KVM, and run commands in it.

Its three serial ports carry the console, the commands (``agent.sh``) and the ledger.
"""

import base64
import os
import shlex
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path

from server.running import wait_for

from campaigns.server import guide
from campaigns.server.image import DEBIAN

# These addresses and paths are inside the guest.
BROKER = "127.0.0.1:9000"
LOG_DIR = "/var/lib/cursus"
DATA_DEVICE, SECOND_DEVICE = "/dev/vdb", "/dev/vdc"
LEDGER_PORT = "/dev/ttyS2"
PYTHON = "/opt/cursus/bin/python"
TIMEOUT_SECONDS = 900


@dataclass
class Guest:
    folder: Path
    pid: int
    #: The images of the data disks on the host.
    disks: tuple[Path, ...]

    def run(self, *commands: str, allowed: tuple[int, ...] = (0,)) -> str:
        """Run commands as root until one fails, and return their output."""
        script, output = "\n".join(commands), ""
        with socket.socket(socket.AF_UNIX) as link, link.makefile(errors="replace") as lines:
            link.settimeout(TIMEOUT_SECONDS)
            link.connect(str(self.folder / "agent"))
            link.sendall(base64.b64encode(script.encode()) + b"\n")
            for line in lines:
                text, is_last, code = line.partition("@@END ")
                output += text
                if is_last:
                    break
            else:
                raise AssertionError(f"the guest has ended during: {script}")
        with open(self.folder / "commands.log", "a", encoding="utf-8") as log:
            print(f"# {script}\n{output}", file=log)
        assert int(code) in allowed, f"exit code {int(code)} from: {script}\n{output}"
        return output

    def append_text(self, path: str, text: str) -> None:
        self.run(f"mkdir -p {Path(path).parent}", f"echo {shlex.quote(text)} >> {path}")

    def install_units(self, more_settings: str = "") -> None:
        """Install and start the shipped files as the guide says."""
        self.append_text("deploy/cursus.yaml", more_settings)
        self.run("cd deploy", *guide.find_block("systemd", "systemctl enable"))
        self.wait_for_broker()

    def wait_for_broker(self) -> None:
        retries = "--retry 300 --retry-delay 2 --retry-all-errors"
        self.run(f"curl -fs {retries} http://127.0.0.1:9080/ready")

    def read_metrics(self) -> str:
        return self.run("curl -fsS http://127.0.0.1:9100/metrics | grep -v -e '^#' -e _bucket")

    def read_ledger(self) -> str:
        """Return the complete lines that have left the guest."""
        text = (self.folder / "ledger").read_text()
        return text[: text.rfind("\n") + 1]

    @contextmanager
    def freeze(self) -> Iterator[None]:
        """Stop all threads of qemu, so that the disk and the ledger are from one moment."""
        os.kill(self.pid, signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            yield
        finally:
            os.kill(self.pid, signal.SIGCONT)


@contextmanager
def boot_guest(
    folder: Path, root_disk: Path, *data_disks: Path, keeps_root: bool = False, days_ahead: int = 1
) -> Iterator[Guest]:
    """Yield a guest that accepts commands. Only with ``keeps_root`` does it change ``root_disk``.

    A second boot needs more ``days_ahead``, or its clock would go back.
    """
    console = folder / "console.log"
    console.write_bytes(b"")
    options = [
        "-accel tcg,tb-size=1024 -cpu Westmere -m 2048 -device virtio-rng-pci",
        "-nodefaults -display none -nic none -no-reboot",
        # At noon, the timer starts no backup of its own.
        f"-rtc base={date.today() + timedelta(days=days_ahead)}T12:00:00",
        # Without random addresses, qemu can reuse the code that it has translated.
        "-append 'root=/dev/vda rw console=ttyS0 quiet mitigations=off norandmaps'",
        "-serial file:console.log -serial unix:agent,server=on,wait=off -serial file:ledger",
    ]
    words = ["qemu-system-x86_64", *shlex.split(" ".join(options))]
    words += ["-kernel", str(DEBIAN / "vmlinuz"), "-initrd", str(DEBIAN / "initrd.img")]
    root_mode = "cache=unsafe" if keeps_root else "snapshot=on"
    words += ["-drive", f"file={root_disk},format=raw,if=virtio,{root_mode}"]
    for data_disk in data_disks:
        # A copy reads the host's page cache, so flushing that would change no state. The limit
        # makes the disk as slow as the emulated processor, so that more states are inside an fsync.
        words += ["-drive", f"file={data_disk},format=raw,if=virtio,cache=unsafe,iops_wr=50"]
    with subprocess.Popen(words, cwd=folder, stdin=subprocess.DEVNULL) as qemu:

        def is_ready() -> bool:
            assert qemu.poll() is None, "qemu has ended"
            return b"@@READY" in console.read_bytes()

        guest = Guest(folder, qemu.pid, data_disks)
        try:
            wait_for(is_ready, TIMEOUT_SECONDS)
            try:
                yield guest
            except AssertionError:
                guest.run("journalctl --lines 200")  # for commands.log
                raise
        finally:
            qemu.kill()
