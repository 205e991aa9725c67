from effectlog.runs.run import *
