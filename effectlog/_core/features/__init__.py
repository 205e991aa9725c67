"""The parts of the core that a program may never use, one folder each. They are not plug-ins.

The rest of the core calls a feature's modules by name, so that the order of an effect's steps is written in
one place. A feature's commands, rows and rules are in ``effectlog.store``, because every store needs them.
"""
