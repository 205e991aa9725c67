from effectlog.store.rules.execute import *
from effectlog.store.working_set import *
