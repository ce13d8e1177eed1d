"""The entry point of ``cursus-storage`` and of ``python -m cursus.cli``."""

import os
import sys


def main() -> int:
    """Run the command. Ctrl-C exits quietly, even during the imports."""
    from cursus.cli.installed import require_own_files

    # We need no OpenBLAS threads, and importing NumPy crashes if the system cannot start them.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        require_own_files()
        from cursus.console.stderr import ignore_stderr_failures

        ignore_stderr_failures()
        from cursus.host.system import require_unix

        require_unix("error: `cursus-storage`", SystemExit)
        from cursus.cli.storage import main as command
        from cursus.host.process_limit import explain_thread_limit

        with explain_thread_limit(lambda text: SystemExit(f"error: {text}")):
            return command()
    except KeyboardInterrupt:
        sys.stderr.write("error: interrupted\n")
        return 130


if __name__ == "__main__":
    sys.exit(main())
