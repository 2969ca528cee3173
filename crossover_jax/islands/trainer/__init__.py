"""The parts of the trainer that only islands need.

An island is one worker that runs as a separate job, and a site is a group of islands with the same data. The roster
tells islands who their peers are. The clock counts the examples that all islands together have trained on. A life is
one start of an island, named "name@incarnation".
"""
