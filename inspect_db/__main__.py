"""The entry point of ``inspect-db`` and ``python -m inspect_db``."""

import os
import sys


def main() -> None:
    """Run the command. Ctrl-C never causes a traceback, not even during the imports."""
    from cursus.cli.installed import require_own_files

    # No command uses linear algebra. NumPy would start threads for it, which use processor time and
    # prevent a scan on several cores (cursus/evidence/parallel_scan.py).
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    try:
        require_own_files()
        from cursus.console.stderr import ignore_stderr_failures

        ignore_stderr_failures()
        from cursus.console.progress_bar import show_on_terminal

        show_on_terminal()
        from cursus.host.process_limit import explain_thread_limit
        from inspect_db.cli.program import main as command

        with explain_thread_limit(lambda text: SystemExit(f"error: {text}")):
            command()
    except KeyboardInterrupt:
        sys.stderr.write("error: interrupted\n")
        sys.exit(130)


if __name__ == "__main__":
    main()
