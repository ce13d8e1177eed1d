"""The entry point of ``cursus``, which first checks that the installation is intact.

The distribution ``cursus-client`` also installs a package ``cursus``.
If both are installed, the later installation has overwritten files of the earlier one. This module
imports nothing from the package, so that it works even if ``cursus/__init__.py`` belongs to the
other distribution.

Source: docs/coming-from-cursus-client.md.
"""

import os
import signal
import sys
from pathlib import Path
from typing import Final

OTHER_DISTRIBUTION: Final = "cursus-client"
_ADVICE: Final = (
    "run 'pip uninstall cursus-client cursus-storage', then install this program again from its "
    "checkout or wheel (see docs/coming-from-cursus-client.md)"
)


def check_overwritten() -> str | None:
    """Return a message if ``cursus-client`` has replaced files of this package, or ``None``."""
    package = Path(__file__).resolve().parents[1]
    try:
        is_our_file = "cursus.client" in (package / "__init__.py").read_text("utf-8")
    except OSError:
        is_our_file = False
    return None if is_our_file else f"{package} was overwritten by another distribution; {_ADVICE}"


def check_shared_install() -> str | None:
    """Return a message if ``cursus-client`` is also installed, or ``None``."""
    from importlib.metadata import PackageNotFoundError, distribution

    try:
        distribution(OTHER_DISTRIBUTION)
    except PackageNotFoundError:
        return None
    return f"{OTHER_DISTRIBUTION} is installed beside this program and shares its files; {_ADVICE}"


def require_own_files() -> None:
    """Exit with advice if files of this distribution are missing or replaced."""
    problem = check_overwritten()
    if problem is not None:
        sys.exit(f"error: {problem}")


def main() -> int:
    """Run ``cursus`` and return its exit code. Ctrl-C exits quietly, even during the imports."""
    # We need no OpenBLAS threads, and importing NumPy crashes if the system cannot start them.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    if sys.argv[1:2] == ["serve"] and hasattr(signal, "SIGHUP"):
        # SIGHUP asks for a reload. It stays pending until the broker can handle it.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
    try:
        require_own_files()
        from cursus.console.stderr import ignore_stderr_failures

        ignore_stderr_failures()
        problem = check_shared_install()
        if problem is not None:
            sys.stderr.write(f"{problem}\n")
        from cursus.cli.main import run
        from cursus.host.process_limit import explain_thread_limit

        with explain_thread_limit(lambda text: SystemExit(f"error: {text}")):
            return run()
    except KeyboardInterrupt:
        return 130
