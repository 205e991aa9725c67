"""Approvals: an effect with ``approval=`` is sent only after a person has approved that exact call.

``declared`` checks the options, ``ask`` makes an effect call wait for the answer, and ``answers`` lists
questions and records what people decide. ``store/rules/approvals.py`` enforces the approval.
"""
