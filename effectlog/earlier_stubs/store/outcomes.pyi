from effectlog.store.commands import *
