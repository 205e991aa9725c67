from effectlog.testing.conformance import *
