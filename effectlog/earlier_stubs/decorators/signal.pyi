from effectlog.decorators.waits import *
