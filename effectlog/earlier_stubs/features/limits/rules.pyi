from effectlog.store.rules.rate_limits import *
