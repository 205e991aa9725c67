"""Keeps a retry on the branch that earlier attempts took, so that two branches of a task don't both pay.

A retry executes the task from the top. If an effect has completed, or has failed for good by the table in
``error_policy.py``, the task gets that outcome again. An effect in doubt follows its policy, and any other is
sent. That isn't enough, because a task also branches on errors, and on state that no record has.

Read the modules in this order. Each opens with its rules:

    ``fail_over.py``        replays a caught error, so that the retry takes the same fallback
    ``fail_over_rule.py``   decides when the retry sends that effect again instead
    ``lost_answers.py``     keeps a resend's error from hiding that the first request may have been applied
    ``fallbacks.py``        notices a fallback for a call that may have been applied
    ``earlier_steps.py``    tracks the steps of earlier attempts that the retry has yet to reach
    ``divergence_rule.py``  decides which of those steps a request must not skip
    ``divergence.py``       warns, holds the run or fails the call if a request skips one
    ``tries.py``            gives a failed effect a new record if a call brings other ignored arguments

A *step* is an effect, a child run or a wait for a signal. A *refusal* is an error that proves that its
request was not applied, such as one in ``not_applied=``. An *alert* is an effect with ``after_doubt=True``.
A task is *strict* if it has ``on_divergence="hold"`` or ``ignore=``. The *body* is the task's own thread or
asyncio task, as opposed to concurrent work. ``store/mark_forms.py`` lists the *marks* that the rules store.

Each example is the body of a task. Its last comments say what happens, with the task's options if it has any.
``test_rule_examples.py`` executes the examples, and checks those comments. They use these names:

    send("a", Refused, Lost)  an effect with the key "a", ``in_doubt="resend"``, ``not_applied=Refused`` and
                              ``final=Declined``. Its first requests raise these errors, and later ones don't
    Lost                      a TimeoutError, which leaves the effect in doubt
    attempt_to("a", Refused)  ``send``, but it catches ``Refused``, adds it to ``collect=`` and returns False
    send_async, send_held     ``send`` as an ``async def``, and with ``in_doubt="hold"``
    alert()                   an alert
    first                     true in the first attempt only
    crash()                   ends the first attempt without an error, as a kill or a shutdown does
"""
