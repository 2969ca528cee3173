"""Sends a whole tree, such as a training state, to another island and to the other hosts of this one.

A box is a rectangular slice of a leaf, a piece is the boxes in one message, and a batch is the pieces that the training
loop copies in one step. `state` cuts a tree into pieces and reassembles it, and `handover` sends them.
"""
