"""Runs the CLI for ``python -m effectlog``."""

from effectlog.cli import main

if __name__ == "__main__":
    main()
