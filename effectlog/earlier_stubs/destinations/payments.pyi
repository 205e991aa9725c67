from effectlog.destinations.catalogue import *
