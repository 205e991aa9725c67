from effectlog.runs.within import *
