from effectlog.testing.destinations.server import *
