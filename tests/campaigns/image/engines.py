"""Two ways to build and run the image. Both take the options of ``docker run``.

A container shares the network of the host, so the caller must choose free ports.
"""

import json
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

from support.wheel import ROOT

from campaigns.server.image import download_wheels, install_debian, run_on_host

#: The stand-in for the base image, and the wheels, are kept between runs.
CACHE = ROOT / "build/image"
_BASE = f"python:{sysconfig.get_python_version()}-slim"
#: What the standard library links to.
_LIBRARIES = "libexpat1,libffi8,libreadline8,libsqlite3-0,libssl3"
#: Whatever its options say, buildah writes here. So this folder is covered with an empty one.
_STATE = Path("/var/lib/containers")


class Docker:
    """The real engine, with the real base image. ``cleanup`` removes what it creates."""

    def __init__(self, dockerfile: Path, work: Path, cleanup: ExitStack) -> None:
        self._name, self._cleanup = work.name, cleanup
        run_on_host("docker", "build", "-f", dockerfile, "-t", self._name, ROOT)
        cleanup.callback(run_on_host, "docker", "rmi", self._name)
        self.config = json.loads(run_on_host("docker", "image", "inspect", self._name))[0]["Config"]

    def create_volume(self, name: str, _target: str) -> str:
        volume = run_on_host("docker", "volume", "create", f"{self._name}-{name}").strip()
        self._cleanup.callback(run_on_host, "docker", "volume", "rm", volume)
        return volume

    def start(self, options: list[str]) -> None:
        self._id = run_on_host("docker", "create", "--network=host", *options, self._name).strip()
        self._cleanup.callback(run_on_host, "docker", "rm", "--force", self._id)
        run_on_host("docker", "start", self._id)

    def is_running(self) -> bool:
        """A container that had to be restarted does not count."""
        return self._inspect("{{.State.Status}} {{.RestartCount}}") == "running 0"

    def enter(self) -> list[str]:
        """Return the words before a command that runs in the broker's container."""
        return ["docker", "exec", self._id]

    def enter_volumes(self, *, as_root: bool = False) -> list[str]:
        """Return the words before a command that runs in a new container on the same volumes."""
        options = ["--read-only", "--tmpfs=/tmp", "--network=host", f"--volumes-from={self._id}"]
        options += ["--no-healthcheck", "--entrypoint=env", *["--user=0"] * as_root]
        return ["docker", "run", "--rm", *options, self._name]

    def stop(self) -> int:
        run_on_host("docker", "stop", self._id)
        return int(self._inspect("{{.State.ExitCode}}"))

    def read_log(self) -> str:
        words = ["docker", "logs", self._id]
        return subprocess.check_output(words, stderr=subprocess.STDOUT, text=True)

    def _inspect(self, template: str) -> str:
        return run_on_host("docker", "inspect", "--format", template, self._id).strip()


class Buildah:
    """The same without a daemon or a registry. Debian with this Python stands in for the base.

    Bubblewrap runs the image, because `buildah run` has no `exec`, no process 1 and no read-only
    root in a chroot. Of Docker's options, only ``-e`` and ``-v`` have an effect.
    """

    def __init__(self, dockerfile: Path, work: Path, cleanup: ExitStack) -> None:
        self._work, self._cleanup = work, cleanup
        if f"FROM {_BASE}" not in dockerfile.read_text("utf-8") or sys.base_prefix == "/usr":
            sys.exit(
                f"This needs the version of Python that {dockerfile.name} names, installed in a "
                "directory of its own. Run `make clean`, and name one with PYTHON=."
            )
        if not _STATE.exists():
            _STATE.mkdir()
            cleanup.callback(_STATE.rmdir)
        self._create_base()
        project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
        needed = project["project"]["dependencies"] + project["build-system"]["requires"]
        download_wheels(CACHE / "wheels", *needed)
        # Only Docker's format keeps the health check.
        options = ["--format=docker", "--pull-never", f"--volume={CACHE}/wheels:/wheels:ro"]
        self._buildah("build", *options, "-f", dockerfile, "-t", "cursus", ROOT)
        image = json.loads(self._buildah("inspect", "--type=image", "cursus"))
        self.config = image["Docker"]["config"]
        box = self._buildah("from", "--pull-never", "cursus")
        # An engine, and not this test, must turn USER into numbers.
        user, *groups = self._buildah("run", box, "sh", "-c", "id -u; id -G").split()
        ids = [f"--reuid={user}", f"--regid={groups[0]}", f"--groups={','.join(groups)}"]
        self._account = ["setpriv", "--pdeathsig=keep", *ids]
        self._root = self._buildah("mount", box)

    def _buildah(self, *words: object) -> str:
        work = self._work
        private = ["bwrap", "--dev-bind", "/", "/", "--tmpfs", _STATE, "--die-with-parent"]
        variables = ["env", "BUILDAH_ISOLATION=chroot", f"TMPDIR={work}"]
        store = [f"--root={work}/store", f"--runroot={work}/run", "--storage-driver=vfs"]
        return run_on_host(*private, *variables, "buildah", *store, *words).strip()

    def _create_base(self) -> None:
        tree = CACHE / "debian"
        if not (pip := tree / "etc/pip.conf").exists():
            install_debian(tree, _LIBRARIES)
            pip.write_text("[global]\nno-index = true\nfind-links = /wheels\n")
        box = self._buildah("from", "scratch")
        root = Path(self._buildah("mount", box))
        run_on_host("cp", "-aT", tree, root)
        # As in the real base, Python is in /usr/local.
        for part in ("bin", "lib"):
            source, target = Path(sys.base_prefix, part), root / "usr/local" / part
            others = shutil.ignore_patterns("site-packages")
            shutil.copytree(source, target, symlinks=True, ignore=others, dirs_exist_ok=True)
        run_on_host("ldconfig", "-r", root)
        path = "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin"
        self._buildah("config", path, "--env=LANG=C.UTF-8", box)
        self._buildah("commit", "--format=docker", "--rm", box, f"docker.io/library/{_BASE}")

    def create_volume(self, name: str, target: str) -> str:
        run_on_host("cp", "-a", self._root + target, self._work / name)
        return str(self._work / name)

    def start(self, options: list[str]) -> None:
        self._variables = [value for option, value in pairwise(options) if option == "-e"]
        self._volumes = [value for option, value in pairwise(options) if option == "-v"]
        command = ["env", *self._variables, *self.config["Entrypoint"], *self.config["Cmd"]]
        with (self._work / "log").open("w") as log:
            self._process = subprocess.Popen(
                [*self.enter_volumes(), *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._cleanup.enter_context(self._process)
        self._cleanup.callback(self._process.kill)

    def is_running(self) -> bool:
        return self._process.poll() is None

    def enter(self) -> list[str]:
        spaces = ["nsenter", f"--target={self._find_broker()}", "--mount", "--pid"]
        return [*spaces, *self._account, "env", "-i", *self.config["Env"], *self._variables]

    def enter_volumes(self, *, as_root: bool = False) -> list[str]:
        words = ["bwrap", "--die-with-parent", "--unshare-pid", "--as-pid-1", "--chdir", "/"]
        words += ["--bind", self._root, "/", "--proc", "/proc", "--dev", "/dev"]
        words += ["--perms", "1777", "--tmpfs", "/tmp"]
        for source, target, *mode in (volume.split(":") for volume in self._volumes):
            words += ["--ro-bind" if mode == ["ro"] else "--bind", source, target]
        account = [] if as_root else self._account
        return [*words, "--remount-ro", "/", *account, "env", "-i", *self.config["Env"]]

    def stop(self) -> int:
        run_on_host("sh", "-c", f"kill -TERM {self._find_broker()}")
        return self._process.wait(90)

    def read_log(self) -> str:
        return (self._work / "log").read_text()

    def _find_broker(self) -> int:
        return int(run_on_host("pgrep", "--parent", self._process.pid))
