"""Pools from matrices and files, against the matrices themselves."""

import bz2
import contextlib
import gzip
import json
import pickle

import numpy as np
import pytest

from crossover_jax import topology
from crossover_jax.__main__ import main
from crossover_jax.topology import Pool, messages, metropolis

# A path 0 - 1 - 2 and a triangle 2, 3, 4.
EDGES = [(0, 1), (1, 2), (2, 3), (2, 4), (3, 4)]
W = np.array([[8, 4, 0, 0, 0], [4, 5, 3, 0, 0], [0, 3, 3, 3, 3], [0, 0, 3, 5, 4], [0, 0, 3, 4, 5]]) / 12
ADJACENCY = ((W > 0) & ~np.eye(5, dtype=bool)).astype(int)
MATCHINGS = np.eye(4)[[[1, 0, 3, 2], [2, 3, 0, 1], [3, 2, 1, 0]]]
PAIRS = (np.eye(4) + MATCHINGS[0]) / 2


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


@pytest.mark.parametrize("form", ["%.2f", "%.3f", "%.4f", "%.3g"])
@pytest.mark.parametrize("kind", ["undirected", "directed", "for push-sum"])
def test_weights_with_few_digits_get_their_sums_back_and_no_new_link(kind, form, tmp_path):
    rng = np.random.default_rng(0)
    for _ in range(10):
        exact = metropolis(connected_graph(rng, 8))
        if kind == "directed":
            exact = np.eye(8) / 3 + np.roll(np.eye(8), 1, 0) / 7 + np.eye(8)[rng.permutation(8)] * 11 / 21
        elif kind == "for push-sum":
            exact = (exact > 0) / (exact > 0).sum(0)
        np.savetxt(tmp_path / "graph.csv", exact, form, ",")
        taken = topology.read(tmp_path / "graph.csv", 8).matrix(0)
        np.testing.assert_allclose(taken, exact, atol=2 * 0.1 ** int(form[2]))
        np.testing.assert_array_equal(taken > 0, exact > 0)
        np.testing.assert_allclose(taken.sum(0), 1, rtol=0, atol=1e-12)
        if kind != "for push-sum":
            np.testing.assert_allclose(taken.sum(1), 1, rtol=0, atol=1e-12)


def test_rounded_weights_of_an_edge_list_may_sum_to_more_than_one(tmp_path):
    (tmp_path / "complete.txt").write_text("".join(f"{i} {j} 0.17\n" for i in range(7) for j in range(i)))
    np.testing.assert_allclose(topology.read(tmp_path / "complete.txt", 7).matrix(0), (1 - np.eye(7)) / 6)


def test_rounds_are_taken_exactly_if_their_powers_reach_the_mean():
    rng, verdicts = np.random.default_rng(0), []
    for _ in range(300):
        permutations = np.eye(4)[rng.permuted(np.tile(np.arange(4), (2, 3, 1)), axis=-1)]
        is_mean = rng.random((3, 1, 1)) < 0.3
        rounds = np.where(is_mean, permutations.mean(0), permutations[0])
        agrees = np.allclose(np.linalg.matrix_power(rounds[2] @ rounds[1] @ rounds[0], 1000), 1 / 4)
        with contextlib.nullcontext() if agrees else pytest.raises(ValueError, match=r"disconnected|periodic"):
            Pool.from_matrix(rounds)
        verdicts.append(agrees)
    assert 50 < sum(verdicts) < 250


def test_a_stack_of_adjacency_matrices_gets_metropolis_weights(tmp_path):
    np.save(tmp_path / "matchings.npy", MATCHINGS)
    pool = topology.read(tmp_path / "matchings.npy", 4)
    np.testing.assert_array_equal([pool.matrix(p) for p in range(3)], (MATCHINGS + np.eye(4)) / 2)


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
        (np.full((3, 3), 0.331), "0.993 for column 0.*more digits"),
        (np.roll(np.eye(3), 1, 0), "periodic: values come back every 3 rounds"),
        (MATCHINGS, "product of the 3 rounds is disconnected"),
        ([PAIRS, MATCHINGS[1]], "product of the 2 rounds is periodic: values come back every 4 rounds"),
        ([PAIRS, MATCHINGS[1], MATCHINGS[1]], "product of the 3 rounds is disconnected"),
        ([np.roll(np.eye(3), 1, 0), np.eye(3)], "product of the 2 rounds is periodic"),
        (PAIRS + 1e-9, "without weights below 1e-05, is disconnected"),
        (0.499999 * (MATCHINGS[0] + MATCHINGS[1]), "without weights below 1e-05, is periodic"),
        (np.kron([[0, 1], [1, 0]], np.full((3, 3), 0.33)), "periodic"),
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
    "weighted edges of pandas without names": "0,1,2\n" + edges("{i},{j},{w}"),
    "named nodes under numbers": "0,1\n" + edges("n{i},n{j}"),
    "edges in both directions": edges("{i} {j}\n{j} {i}"),
    "named nodes": "From,To\n" + edges("gpu{i}0,gpu{j}0").replace("gpu00", "gpu9"),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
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
        (edges("{i},{j}") + "\n#REF!,1", "line 6 .*#REF! is no worker"),
        (edges("{i} {j} nan"), "line 1 .*nan is no weight"),
        (edges("{i} {j} {{'weight': 4}}"), "got 4 in all for node 0.*data=False"),
        (edges("{i} {j}") + "\n1 0", "0 1 in both directions and 1 2 in one"),
        (edges("{i} {j} 0.2") + "\n1 0 0.1", "line 6 gives 1 and 0 a second weight"),
        (edges("{i} {j}") + "\n3", "line 6"),
        (table(np.triu(ADJACENCY)), "must be symmetric"),
        ("0 1 .5\n1 2 .5\n2 3 .5\n3 0 .5\n4 4 1", "It was read as an undirected edge list, 4 links.*a directed graph"),
        ("<?xml version='1.0'?><graphml/>", "must be text or .npy"),
    ],
)
def test_a_fault_of_a_file_is_named(text, cause, tmp_path):
    (tmp_path / "graph.txt").write_text(text)
    with pytest.raises(ValueError, match=f"graph.txt, .*{cause}"):
        topology.read(tmp_path / "graph.txt", 5)


@pytest.mark.parametrize(
    ("text", "summary"),
    [
        (TEXTS["networkx"], "read as an undirected edge list, 5 links, no header; Metropolis weights"),
        ("0,1\n0,4\n1,2\n2,3\n3,4", "edge list, 5 links, no header (line 1, '0,1', is a link)"),
        (TEXTS["edges of pandas"], "5 links, below the header ',source,target,weight' in line 1"),
        (TEXTS["a title and a header"], "undirected mixing matrix, 5 links, below the header 'a,b,c,d,e' in line 3\n"),
        (TEXTS["adjacency"], "read as an undirected adjacency matrix, 5 links, no header; Metropolis weights"),
        (table(topology.ring(5, directed=True).matrix(0)), "read as a directed mixing matrix, 5 links, no header\n"),
        (table(topology.ring(5).matrix(0).round(2)), "rounded weights were changed by at most 0.003"),
    ],
    ids=range(7),
)
def test_one_line_says_how_a_file_was_read(text, summary, tmp_path, capsys):
    (tmp_path / "graph.csv").write_text(text)
    main(["describe", str(tmp_path / "graph.csv"), "--workers", "5"])
    assert summary in capsys.readouterr().out


NODES = [{"id": node} for node in range(5)]
OTHER_FORMATS = {  # as networkx begins them
    "read_adjlist": b"#graph.py\n# GMT Mon Jan  1 00:00:00 2024\n# \n0 1\n1 2\n2 3 4\n3 4\n4\n",
    "read_multiline_adjlist": b"#graph.py\n# GMT Mon Jan  1 00:00:00 2024\n# \n0 1\n1 {}\n1 1\n2 {}\n2 0\n",
    "node_link_graph": json.dumps({"directed": False, "nodes": NODES, "edges": [{"source": 0, "target": 1}]}).encode(),
    "adjacency_graph": json.dumps({"directed": False, "nodes": NODES, "adjacency": [[]] * 5}, indent=1).encode(),
    "read_gml": b'graph [\n  node [\n    id 0\n    label "0"\n  ]\n]\n',
    "read_pajek": b"*vertices 2\n1 0 0.0 0.0 ellipse\n2 1 0.0 0.0 ellipse\n*edges\n1 2 1.0\n",
    "read_graphml": b"<?xml version='1.0' encoding='utf-8'?>\n<graphml/>",
    "read_gexf": b"<?xml version='1.0' encoding='utf-8'?>\n<gexf/>",
    "read_graph6": b">>graph6<<DhK\n",
    "read_sparse6": b">>sparse6<<:DaYg~\n",
    "read_dot": b"strict graph {\n0 -- 1;\n}\n",
    "read_edgelist": gzip.compress(b"0 1"),
    "compressed": bz2.compress(b"0 1"),
    "pickle.load": pickle.dumps(EDGES),
}


@pytest.mark.parametrize("reader", OTHER_FORMATS)
def test_another_format_is_refused_by_name(reader, tmp_path):
    (tmp_path / "graph").write_bytes(OTHER_FORMATS[reader])
    with pytest.raises(ValueError, match=f"the format must be .*{reader}"):
        topology.read(tmp_path / "graph", 5)
