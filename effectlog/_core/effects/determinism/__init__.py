"""Decides whether a later attempt follows an earlier one, so that two ways through a task don't both pay.

Three modules give a later attempt the errors that made an earlier one choose its way. ``fail_over.py``
replays a refusal after which the task went on, as ``fail_over_rule.py`` decides. ``lost_answers.py`` replays
the error of an unanswered request. ``fallbacks.py`` notices a fallback for a call that may have been applied.

The others catch an attempt that goes another way all the same. ``earlier_steps.py`` follows what it hasn't
come past, ``divergence_rule.py`` says which of that counts, and ``divergence.py`` warns, asks or fails the
call. ``tries.py`` first chooses the record for a call whose ignored arguments have changed.
"""
