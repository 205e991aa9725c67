"""Undo: a child run reverses the completed effects of a run that failed or was cancelled.

``declared`` validates ``undo=``, ``task`` is the child's body, and ``request`` lets a person begin an undo.
``store/rules/undo.py`` begins an undo in the store.
"""
