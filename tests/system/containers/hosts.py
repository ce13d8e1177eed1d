"""The file systems and accounts of the files in ``deploy``, built with bubblewrap.

Root runs everything under the broker's account. Others appear as it in a user namespace.
"""

import os
import re
import select
import shlex
import shutil
import signal
import site
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from support.wheel import ROOT, built_wheel

DEPLOY = ROOT / "deploy"
LOG_DIR, BACKUPS = "/var/lib/cursus", "/var/backups/cursus"
_DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
UID = int(re.search(r"^USER (\d+)$", _DOCKERFILE, re.MULTILINE)[1])
GID = int(re.search(rf"useradd --uid {UID} --gid (\d+)", _DOCKERFILE)[1])
GROUPS = ",".join(re.findall(r"groupadd .*--gid (\d+)", _DOCKERFILE))
IS_ROOT = os.geteuid() == 0
_SECONDS = 180
_END = re.compile(rb"\n@@ (\d+)\n\Z")


def require(words, package):
    """Skip unless the command works here. It must do nothing but make namespaces or mounts."""
    if not shutil.which(package[0]):
        pytest.skip(f"{package[0]} is missing; `make test-deps` installs {package[1]}")
    done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=_SECONDS)
    if done.returncode:
        pytest.skip(f"this machine forbids the namespaces or mounts: {done.stderr.strip()}")


def _system():
    """An empty root with the programs of this machine, but without the checkout."""
    words = ["bwrap", "--die-with-parent", "--proc", "/proc", "--dev", "/dev"]
    words += ["--perms", "1777", "--tmpfs", "/tmp", "--dir", "/etc", "--chdir", "/"]
    for path in map(Path, ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache")):
        link = path.is_symlink()
        words += ["--symlink", os.readlink(path), path] if link else ["--ro-bind-try", path, path]
    for prefix in {sys.base_prefix, os.path.realpath(sys.base_prefix)}:
        words += _bind("--ro-bind", prefix, prefix)
    return [*words, *_bind("--ro-bind", site.getsitepackages()[0], "/opt/dependencies")]


def _bind(option, source, target):
    """Bubblewrap would make the folders above the target private."""
    above = [it for it in reversed(Path(target).parents) if it.name]
    return [*(word for it in above for word in ("--dir", it)), option, source, target]


def image(folder):
    """Install the wheel in what becomes /opt/cursus. The dependencies are those of the tests."""
    user = [] if IS_ROOT else ["--unshare-user"]
    probe = ["bwrap", *user, "--unshare-pid", "--ro-bind", "/", "/", "--proc", "/proc", "true"]
    require(probe, ("bwrap", "bubblewrap"))
    wheel, home = built_wheel(folder), folder / "cursus"
    home.mkdir()
    script = f"""
        umask 022; chmod 755 /opt/cursus
        {shlex.quote(os.path.realpath(sys.executable))} -m venv --without-pip /opt/cursus
        echo /opt/dependencies > "$(echo /opt/cursus/lib/python*/site-packages)/dependencies.pth"
        /opt/cursus/bin/python -m pip --isolated install -q --no-index --no-deps -I /{wheel.name}
    """
    mounts = ["--bind", home, "/opt/cursus", "--ro-bind", wheel, f"/{wheel.name}"]
    subprocess.run([*_system(), *mounts, "sh", "-ec", script], check=True, timeout=_SECONDS)
    return home


@dataclass
class Host:
    """Two volumes in ``folder``. ``fuse`` has the options of bindfs for those that it serves."""

    image: Path
    folder: Path
    environment: dict
    container: bool = True
    fuse: dict = field(default_factory=dict)

    def __post_init__(self):
        self.volumes = {LOG_DIR: self.folder / "data", BACKUPS: self.folder / "backups"}
        self.etc = self.folder / "etc"
        self.etc.mkdir()
        self.etc.chmod(0o755)
        named = f"cursus:x:{UID}:{GID}::/nonexistent:/usr/sbin/nologin\n" * (not self.container)
        self.write("passwd", f"root:x:0:0::/root:/bin/sh\n{named}")
        for volume in self.volumes.values():
            volume.mkdir(0o750)
            if IS_ROOT:
                os.chown(volume, UID, GID)
        if self.fuse:
            require([*self._mounting(), "true"], ("bindfs", "bindfs"))

    def write(self, name, text):
        """Put a file into /etc."""
        path = self.etc / name
        path.parent.mkdir(exist_ok=True)
        path.parent.chmod(0o755)
        path.write_text(text)
        path.chmod(0o644)

    def give_by_group(self):
        """As Kubernetes does for ``fsGroup``."""
        for volume in self.volumes.values():
            if IS_ROOT:
                os.chown(volume, 0, GID)
            volume.chmod(0o2775)

    def _mounting(self):
        """The mounts are private, and bindfs ends with the last process of its PID namespace."""
        lines = []
        for target, options in self.fuse.items():
            volume = self.volumes[target]
            (mounted := volume.with_suffix(".fuse")).mkdir(exist_ok=True)
            lines.append(shlex.join(["bindfs", *options, str(volume), str(mounted)]))
        unshare = ["unshare", "-m" if IS_ROOT else "-rm", "-pf", "--kill-child", "--mount-proc"]
        return [*unshare, "sh", "-ec", "; ".join([*lines, '"$@"']), "-"]

    def shell(self, writable=(LOG_DIR, BACKUPS), *, terminal=False):
        """A shell of the broker's account. In a container, it sees no other processes."""
        words = [*_system(), "--ro-bind", self.image, "/opt/cursus", "--clearenv"]
        for path in (it for it in self.etc.rglob("*") if it.is_file()):
            words += _bind("--ro-bind", path, f"/etc/{path.relative_to(self.etc)}")
        for target, volume in self.volumes.items():
            source = volume.with_suffix(".fuse") if target in self.fuse else volume
            words += _bind("--bind" if target in writable else "--ro-bind", source, target)
        path = {"PATH": "/opt/cursus/bin:/usr/bin:/bin", "HOME": "/nonexistent", "TERM": "xterm"}
        for name, value in (path | self.environment).items():
            words += ["--setenv", name, value]
        words += ["--remount-ro", "/", *["--unshare-pid"] * self.container]
        if IS_ROOT:
            words += ["setpriv", f"--reuid={UID}", f"--regid={GID}", f"--groups={GROUPS}"]
        else:
            words += ["--unshare-user", "--uid", UID, "--gid", GID]
        return Shell([*(self._mounting() if self.fuse else ()), *words, "sh"], terminal)


class Shell:
    """Runs one line after the other, as a person would."""

    def __init__(self, words, terminal):
        self._terminal = terminal
        self._process = subprocess.Popen(
            list(map(str, words)),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=0,
            start_new_session=True,
        )

    def run(self, line, status=0):
        """Return what the line prints."""
        if self._terminal and not line.startswith("cd "):
            line = f"script -qec {shlex.quote(f'stty cols 80 rows 100 && {line}')} /dev/null"
        self._process.stdin.write(f"{{ {line}\n}} </dev/null; printf '\\n@@ %s\\n' $?\n".encode())
        output, deadline = b"", time.monotonic() + _SECONDS
        while not (end := _END.search(output)):
            seconds = max(deadline - time.monotonic(), 0)
            poller = select.poll()  # select() rejects descriptors from 1,024 on
            poller.register(self._process.stdout, select.POLLIN)
            assert poller.poll(seconds * 1000), (line, output)
            output += (more := self._process.stdout.read(1 << 16))
            assert more, (line, output)
        text = output[: end.start()].decode().replace("\r\n", "\n")
        assert int(end[1]) == status, f"{line}\n{text}"
        return text

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()
