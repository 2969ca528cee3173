"""Pools from matrices and files, against the matrices themselves."""

import numpy as np
import pytest

from crossover_jax import topology
from crossover_jax.__main__ import main
from crossover_jax.topology import Pool, messages, metropolis

# A path 0 - 1 - 2 and a triangle 2, 3, 4.
EDGES = [(0, 1), (1, 2), (2, 3), (2, 4), (3, 4)]
W = np.array([[8, 4, 0, 0, 0], [4, 5, 3, 0, 0], [0, 3, 3, 3, 3], [0, 0, 3, 5, 4], [0, 0, 3, 4, 5]]) / 12
ADJACENCY = ((W > 0) & ~np.eye(5, dtype=bool)).astype(int)


def connected_graph(rng, n):
    links = np.triu(rng.random((n, n)) < rng.random(), 1) | np.eye(n, k=1, dtype=bool)
    return links | links.T


def test_metropolis_weights_are_those_worked_out_by_hand():
    np.testing.assert_allclose(metropolis(ADJACENCY), W, atol=1e-15)


@pytest.mark.parametrize("n", [2, 3, 8, 31])
def test_an_undirected_graph_takes_as_many_permutes_as_its_largest_degree_and_sends_only_its_links(n):
    rng = np.random.default_rng(n)
    for _ in range(20):
        links = connected_graph(rng, n)
        pool = Pool.from_matrix(metropolis(links))
        np.testing.assert_allclose(pool.matrix(0), metropolis(links), atol=1e-14)
        assert (pool.num_rounds, pool.num_peers) == (1, links.sum(1).max())
        assert (pool.receive_from[0] != np.arange(n)).sum(0).tolist() == links.sum(1).tolist()


def test_directed_matrices_that_vary_in_time_come_back():
    rng = np.random.default_rng(0)
    for _ in range(20):
        stack = rng.random((3, 9, 9)) * (rng.random((3, 9, 9)) < 0.4) + np.eye(9)
        pool = Pool.from_matrix(stack, strict=False)
        np.testing.assert_array_equal([pool.matrix(p) for p in range(3)], stack)
        assert pool.num_peers == max((stack > 0).sum(1).max(), (stack > 0).sum(2).max()) - 1


def test_rounded_weights_do_not_scale_the_model():
    pool = Pool.from_matrix(topology.ring(5).matrix(0).round(6))
    np.testing.assert_allclose(pool.apply(0, np.ones(5)), 1, rtol=0, atol=1e-15)


def test_a_torus_is_the_product_of_two_rings_and_a_star_has_a_busy_hub():
    def ring(n):
        return np.roll(np.eye(n), 1, 0) + np.roll(np.eye(n), -1, 0) > 0

    for rows, columns in [(1, 1), (1, 2), (1, 3), (2, 2), (2, 4), (3, 4), (4, 4)]:
        links = np.kron(ring(rows), np.eye(columns)) + np.kron(np.eye(rows), ring(columns))
        np.testing.assert_allclose(topology.torus(rows * columns).matrix(0), metropolis(links), atol=1e-15)
    assert messages(topology.star(8)).worker.tolist() == [[7, 1, 1, 1, 1, 1, 1, 1]]
    with pytest.raises(ValueError, match="the prime 7: use a ring"):
        topology.torus(7)


@pytest.mark.parametrize(
    ("matrix", "cause"),
    [
        (np.kron(np.eye(2), np.full((2, 2), 0.5)), "disconnected: nothing of worker 0 reaches workers 2, 3"),
        ([[0.5, 0], [0.5, 1]], "disconnected: worker 0 never hears worker 1"),
        ([[1 / 3, 1 / 3, 1 / 3], [0.5, 0.5, 0], [0.5, 0, 0.5]], "lose the workers' mean.*1.33333 for column 0"),
        (np.full((3, 3), 0.333), "0.999 for column 0.*more digits"),
        (np.roll(np.eye(3), 1, 0), "periodic: values come back every 3 rounds"),
        ([[1.5, -0.5], [-0.5, 1.5]], "got -0.5 in row 0, column 1"),
        ([[np.nan, 0], [0, 1]], "got nan in row 0, column 0"),
        (np.ones((2, 3)), r"the shape \(2, 3\)"),
        ([["a"]], "dense array"),
        (np.full((258, 258), 1 / 258), "at most 256 peers, got 257"),
        (np.broadcast_to(0.0, (4097, 4097)), "at most 4096 workers"),
    ],
)
def test_a_fault_of_a_matrix_is_named(matrix, cause):
    with pytest.raises(ValueError, match=cause):
        Pool.from_matrix(matrix)


def table(rows, separator=",", names=None):
    lines = [separator.join(map(str, row)) for row in rows]
    return "\n".join(lines if names is None else [f"{name}{separator}{line}" for name, line in zip(names, lines)])  # noqa: B905


def edges(form):
    return "\n".join(form.format(i=i, j=j, one=i + 1, other=j + 1, w=W[i, j], k=k) for k, (i, j) in enumerate(EDGES))


TEXTS = {
    "savetxt": "# weights\n" + table(W, " "),
    "semicolons and decimal commas": table(W, ";").replace(".", ",").replace("\n", "\r\n"),
    "fractions": table([[f"{round(12 * w)}/12" for w in row] for row in W]),
    "a title and a header": "My graph\n\na,b,c,d,e\n" + table(W),
    "pandas": ",0,1,2,3,4\n" + table(W, names=range(5)),
    "pandas without an index": "0,1,2,3,4\n" + table(W),
    "columns in another order": ",e,d,c,b,a\n" + table(W[:, ::-1], names="abcde"),
    "R": '"V1" "V2" "V3" "V4" "V5"\n' + table(W, " ", [f'"{i}"' for i in range(1, 6)]),
    "adjacency": table(ADJACENCY, "\t"),
    "adjacency of booleans": table(ADJACENCY > 0),
    "networkx": edges("{i} {j} {{}}"),
    "networkx with commas and attributes": edges("{i},{j},{{'weight': np.float64({w}), 'color': '#ff0000'}}"),
    "networkx of a grid": edges("(0, {i}) (0, {j}) {{}}"),
    "weighted edges": edges("{i} {j} {w}"),
    "edges from 1": "first;second\n" + edges("{one};{other}"),
    "edges of pandas": ",source,target,weight\n" + edges("{k},{i},{j},1.0"),
    "edges of pandas without names": ",0,1\n" + edges("{k},{i},{j}"),
    "named nodes under numbers": "0,1\n" + edges("n{i},n{j}"),
    "edges in both directions": edges("{i} {j}\n{j} {i}"),
    "named nodes": "From,To\n" + edges("gpu{i}0,gpu{j}0").replace("gpu00", "gpu9"),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name", TEXTS)
def test_a_graph_is_read_as_people_save_it(name, encoding, tmp_path):
    (tmp_path / "graph.csv").write_bytes(TEXTS[name].encode(encoding))
    pool = topology.read(tmp_path / "graph.csv", 5)
    np.testing.assert_allclose(pool.matrix(0), W, atol=1e-15)
    np.testing.assert_array_equal(pool.receive_from, Pool.from_matrix(W).receive_from)


@pytest.mark.parametrize("array", [W, W[None], W.astype(np.float32), ADJACENCY > 0, EDGES, np.transpose(EDGES)])
def test_a_graph_is_read_from_npy(array, tmp_path, capsys):
    np.save(tmp_path / "graph.npy", array)
    np.testing.assert_allclose(topology.read(tmp_path / "graph.npy", 5).matrix(0), W, atol=1e-7)
    main(["describe", str(tmp_path / "graph.npy"), "--workers", "5"])
    assert "1 to 3, uneven" in capsys.readouterr().out


@pytest.mark.parametrize("text", ["0 1\n1 2", "1 0 0.3333333333\n1 2 0.3333333333", "0 1 1\n1 2 1\n0 2 0"])
def test_few_edges_are_not_taken_for_a_square_matrix(text, tmp_path):
    (tmp_path / "path.txt").write_text(text)
    expected = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
    np.testing.assert_allclose(topology.read(tmp_path / "path.txt", 3).matrix(0), expected)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "got nothing"),
        ("0 1\n1 2\n3 4", "disconnected.*workers 3, 4"),
        ("0 1\n1 2\n2 4", "disconnected.*worker 3,"),
        ("0 1\n1 2\n2 3", "each of the 5 workers, got 4 nodes"),
        (table(np.full((4, 4), 0.25)), "each of the 5 workers, got 4 nodes"),
        (table(W[1:]), "got 4 lines of 5 numbers"),
        (table(W).replace("0.25", "#N/A", 1), "got '#N/A' in line 2, column 3"),
        ("a,b,c,d,e\n" + table(W).removeprefix(str(W[0, 0])), "only numbers, got '' in line 2, column 1"),
        ("w4,w3,w2,w1,w0\n" + table(W[:, ::-1]), "numbered columns must be in order"),
        (edges("{i} {j} nan"), "line 1 .*nan is no weight"),
        (edges("{i} {j} {{'weight': 4}}"), "got 4 in all for node 0.*data=False"),
        (edges("{i} {j}") + "\n1 0", "0 1 in both directions and 1 2 in one"),
        (edges("{i} {j} 0.2") + "\n1 0 0.1", "line 6 gives 1 and 0 a second weight"),
        (edges("{i} {j}") + "\n3", "line 6"),
        (table(np.triu(ADJACENCY)), "must be symmetric"),
        ("<?xml version='1.0'?><graphml/>", "must be text or .npy"),
    ],
)
def test_a_fault_of_a_file_is_named(text, cause, tmp_path):
    (tmp_path / "graph.txt").write_text(text)
    with pytest.raises(ValueError, match=f"graph.txt, .*{cause}"):
        topology.read(tmp_path / "graph.txt", 5)
