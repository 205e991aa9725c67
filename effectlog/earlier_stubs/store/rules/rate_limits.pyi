from effectlog.features.limits.rules import *
