from effectlog.runs import *
