"""A worker process. It reads an order's id from its input, and works until that order is shipped."""

import sys

import shop
from sdk import set_up

from effectlog import EffectLog

if __name__ == "__main__":
    name, store, collector = sys.argv[1:4]
    provider = set_up(name, collector)
    with EffectLog(store) as log:
        print(name, "is ready", flush=True)
        order = input()
        with log.sync.worker(name=name):
            log.sync.find_run(shop.fulfil, f"order:{order}").result(timeout=60)
            log.sync.find_run(shop.ship, f"ship:{order}").result(timeout=60)
    provider.shutdown()
