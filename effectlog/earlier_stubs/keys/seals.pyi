from effectlog.keys.identity import *
