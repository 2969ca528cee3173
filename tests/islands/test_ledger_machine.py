"""The ledgers of three weighted islands under any order of events, against exact fractions."""

from fractions import Fraction

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from crossover_jax.islands.gossip.ledger import ABORTED, COMMITTED, Ledger, Publication

SEGMENTS = 2
ISLANDS = st.integers(0, 2)
ANY = st.integers(0, 11)


def mixed(segment, offered, mine, theirs, fraction):
    return (offered[0] + fraction * (theirs[0] - mine[0]),)


class Ledgers(RuleBasedStateMachine):
    """`settled` is the oracle: the values if every exchange took effect at once, when its side commits."""

    @initialize(rounds=st.integers(1, 3), weights=st.tuples(*[st.integers(1, 100)] * 3))
    def begin(self, rounds, weights):
        self.weights = weights
        self.ledgers = [Ledger(SEGMENTS, rounds, mixed) for _ in weights]
        self.values = [[Fraction(7**i + k) for k in range(SEGMENTS)] for i in range(3)]
        self.settled = [list(values) for values in self.values]
        self.sums = self.weighted_sums(self.values)
        self.numbers = [0] * 3
        self.packed = {}
        self.sides = []  # reserved and undecided: (id, island, peer, segment, the peer's bits)
        self.outcomes = {}
        self.decided = []
        self.count = 0
        for i in range(3):
            self.step(i, None, True)

    def weighted_sums(self, values):
        return [sum(w * row[k] for w, row in zip(self.weights, values, strict=True)) for k in range(SEGMENTS)]

    @rule(i=ISLANDS, only=st.sampled_from([None, None, {0}, {1}]), is_quick=st.booleans())
    def step(self, i, only, is_quick):
        """As `Island.exchange`: what is packed is published later, and nothing is packed meanwhile."""
        arrived = self.ledgers[i].take(self.numbers[i] + 1, only)
        for k in range(SEGMENTS):
            assert sum(arrival.segment == k for arrival in arrived) <= self.ledgers[i].rounds
        for k, mine, theirs, fraction in arrived:
            self.values[i][k] += fraction * (theirs[0] - mine[0])
        if i not in self.packed:
            self.numbers[i] += 1
            self.packed[i] = Publication(self.numbers[i], [(value,) for value in self.values[i]], 1.0)
        if is_quick:
            self.publish(i)

    @rule(i=ISLANDS)
    def publish(self, i):
        if i in self.packed:
            self.ledgers[i].publish(self.packed.pop(i))

    @rule(i=ISLANDS, shift=st.integers(1, 2), k=st.integers(0, SEGMENTS - 1))
    def ask(self, i, shift, k):
        j = (i + shift) % 3
        self.count += 1
        id = str(self.count)
        offers = [self.ledgers[island].reserve(k, id) for island in (i, j)]
        if None in offers:
            assert [self.ledgers[island].abort(id) for island in (i, j)] == [ABORTED] * 2
        else:
            self.sides += [(id, i, j, k, offers[1].segments[k]), (id, j, i, k, offers[0].segments[k])]

    @precondition(lambda self: self.sides)
    @rule(which=ANY, outcome=st.sampled_from([COMMITTED, COMMITTED, ABORTED]), again=st.booleans())
    def decide(self, which, outcome, again):
        """The first side decides, and the other learns the outcome at any later time."""
        id, i, j, k, theirs = self.sides.pop(which % len(self.sides))
        self.decided.append((id, i))
        if self.outcomes.setdefault(id, outcome) == ABORTED:
            assert self.ledgers[i].abort(id) == ABORTED
            return
        fraction = Fraction(self.weights[j], self.weights[i] + self.weights[j])
        assert self.ledgers[i].commit(id, theirs, fraction, again=again)
        self.settled[i][k] += fraction * (theirs[0] - self.settled[i][k])

    @precondition(lambda self: self.decided)
    @rule(which=ANY)
    def repeat_a_message(self, which):
        id, i = self.decided[which % len(self.decided)]
        assert self.ledgers[i].reserve(0, id) is None
        assert self.ledgers[i].commit(id, (Fraction(999),)) == (self.outcomes[id] == COMMITTED)
        assert self.ledgers[i].abort(id) == self.outcomes[id]

    @invariant()
    def an_offered_segment_is_complete_and_in_no_exchange(self):
        reserved = {(i, k) for _, i, _, k, _ in self.sides}
        for i, ledger in enumerate(self.ledgers):
            for k in filter(ledger.is_offered, range(SEGMENTS)):
                assert (i, k) not in reserved
                assert ledger.now.segments[k] == (self.settled[i][k],)

    def teardown(self):
        if not hasattr(self, "sides"):
            return
        while self.sides:
            self.decide(0, COMMITTED, True)
        for i in 2 * [0, 1, 2]:
            self.step(i, None, True)
        assert self.values == self.settled
        assert self.weighted_sums(self.values) == self.sums
        assert all(ledger.is_offered(k) for ledger in self.ledgers for k in range(SEGMENTS))


TestLedgers = Ledgers.TestCase
TestLedgers.settings = settings(max_examples=40, stateful_step_count=40, deadline=None, derandomize=True, database=None)
