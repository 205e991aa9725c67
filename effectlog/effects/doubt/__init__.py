"""Handles an effect in doubt by its declared policy, within the destination's contract.

``decide`` chooses the action, ``look_up`` queries the destination, and ``wait`` spaces out the look-ups.
"""
