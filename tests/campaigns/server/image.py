"""Build the guest's root disk: a minimal Debian with Python and the wheel of this checkout.

An emulated processor is tens of times slower, so the wheel is installed in a chroot on the host.
"""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from support.wheel import ROOT, built_wheel

from campaigns.server import guide

BUILD = ROOT / "build/server"
#: This tree is kept between runs.
DEBIAN = BUILD / "debian"
_RELEASE = "bookworm"
#: Without procps, so that a unit that needs /bin/kill fails.
_PACKAGES = "linux-image-cloud-amd64,systemd-sysv,dbus,udev,curl,restic"


def run_on_host(*words: object) -> str:
    """Run a program, which must succeed, and return its output."""
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words[0]} has failed:\n{done.stdout}{done.stderr}"
    return done.stdout


def build_root_disk(work: Path) -> Path:
    _build_debian()
    tree, disk = work / "tree", work / "root.img"
    run_on_host("cp", "-a", DEBIAN, tree)
    _install_python(tree)
    _install_cursus(tree)
    shutil.copytree(ROOT / "deploy", tree / "root/deploy")
    shutil.copytree(Path(__file__).parent, tree / "root/campaigns/server")
    _run_in_tree(
        tree,
        "systemctl enable /root/campaigns/server/agent.service",
        "rm /etc/systemd/system/timers.target.wants/*",
        "echo guest > /etc/hostname",
        "echo 127.0.0.1 localhost guest > /etc/hosts",
        ": > /etc/resolv.conf",
    )
    run_on_host("mkfs.ext4", "-d", tree, disk, "8G")
    shutil.rmtree(tree)
    return disk


def _build_debian() -> None:
    """Install Debian, unless an earlier run has done that."""
    stamp, contents = BUILD / "debian.txt", f"{_RELEASE} {_PACKAGES}\n"
    if DEBIAN.exists() and stamp.exists() and stamp.read_text() == contents:
        return
    BUILD.mkdir(parents=True, exist_ok=True)
    stamp.unlink(missing_ok=True)
    install_debian(DEBIAN, _PACKAGES)
    stamp.write_text(contents)


def install_debian(tree: Path, packages: str) -> None:
    """Replace ``tree`` with a minimal Debian from the host's package sources."""
    run_on_host("rm", "-rf", "--one-file-system", tree)
    sources = [*Path("/etc/apt").glob("sources.list"), *Path("/etc/apt").glob("*/debian.sources")]
    sources = [path for path in sources if _RELEASE in path.read_text()]
    assert sources, f"this host has no package sources for Debian {_RELEASE}"
    options = ["--variant=minbase", f"--include={packages}"]
    # With mounts of its own, an interrupted run leaves no /proc or /sys in the tree.
    run_on_host("unshare", "--mount", "mmdebstrap", *options, _RELEASE, tree, *sources)


def _install_python(tree: Path) -> None:
    """Run the guide's command on the host, which has a network, with the tree as the root."""
    (command,) = guide.find_block("systemd", "micromamba create")
    words = shlex.split(command)
    assert shutil.which(words[0]), "install micromamba, which gives the guest its Python"
    place = words.index("--prefix") + 1
    prefix = words[place]
    words[place] = f"{tree}{prefix}"
    # Otherwise micromamba keeps its packages and a list of environments in the home directory.
    home = BUILD / "micromamba"
    environment = [f"{name}={home}" for name in ("HOME", "XDG_CACHE_HOME", "MAMBA_ROOT_PREFIX")]
    run_on_host("env", *environment, *words, "--relocate-prefix", prefix)


def download_wheels(folder: Path, *requirements: object) -> None:
    """Fetch the pinned wheels, so that a pip of the same Python version needs no network."""
    download = [sys.executable, "-m", "pip", "download"]
    options = ["--dest", folder, "--only-binary=:all:"]
    run_on_host(*download, *options, "--constraint", ROOT / "constraints.txt", *requirements)


def _install_cursus(tree: Path) -> None:
    wheel = built_wheel(tree / "root")
    download_wheels(tree / "root/wheels", wheel)
    offline = "export PIP_NO_INDEX=1 PIP_FIND_LINKS=/root/wheels"
    _run_in_tree(tree, "cd /root", offline, *guide.find_block("systemd", "pip install"))


def _run_in_tree(tree: Path, *commands: str) -> None:
    environment = ["env", "-i", "PATH=/usr/sbin:/usr/bin", "LANG=C.UTF-8"]
    run_on_host(*environment, "chroot", tree, "sh", "-ec", "\n".join(commands))
