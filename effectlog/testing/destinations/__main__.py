"""``python -m effectlog.testing.destinations`` serves one simulated destination."""

from effectlog.testing.destinations.server import main

main()
