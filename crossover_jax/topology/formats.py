"""Recognizes graph file formats that `files.read` does not support, and tells the user how to convert them."""

import pathlib
import re
from typing import NamedTuple


class Format(NamedTuple):
    """An unsupported format of graph files: how to recognize it, and how to convert it."""

    name: str
    signature: bytes  # a regular expression for the beginning of a file
    suffixes: tuple[str, ...]
    array: str  # Python code that loads such a file as a matrix or an edge list


def _matrix_code(code: str) -> str:
    """Wrap Python code that loads a networkx graph in code that converts the graph to a matrix."""
    return f"nx.to_numpy_array({code})"


FORMATS = (
    Format("a compressed file", rb"\x1f\x8b|BZh\d", (), _matrix_code("nx.read_edgelist(FILE)")),
    Format("a zip archive, such as .npz", rb"PK\x03\x04", (), "scipy.sparse.load_npz(FILE).toarray()"),
    Format("a pickle", rb"\x80[\x02-\x05]", (), _matrix_code("pickle.load(open(FILE, 'rb'))")),
    Format("MATLAB's format", rb"MATLAB ", (), "scipy.io.loadmat(FILE)[NAME]"),
    Format("Matrix Market", rb"%%MatrixMarket", (), "scipy.io.mmread(FILE).toarray()"),
    Format("GraphML", rb"(?s)<.*graphml", (), _matrix_code("nx.read_graphml(FILE)")),
    Format("GEXF", rb"(?s)<.*gexf", (), _matrix_code("nx.read_gexf(FILE)")),
    Format(
        "JSON of neighbours", rb'(?s)\{.*"adjacency"', (), _matrix_code("nx.adjacency_graph(json.load(open(FILE)))")
    ),
    Format("JSON of Cytoscape", rb'(?s)\{.*"elements"', (), _matrix_code("nx.cytoscape_graph(json.load(open(FILE)))")),
    Format("JSON", rb'\{\s*"', (), _matrix_code("nx.node_link_graph(json.load(open(FILE)))")),
    Format("JSON of a list", rb"\[\s*\[", (), "json.load(open(FILE))"),
    Format("GML", rb"(Creator.*\n|Version.*\n)*graph\s*\[", (".gml",), _matrix_code("nx.read_gml(FILE)")),
    Format("DOT", rb"(strict\s+)?(di)?graph\b.*\{", (".dot", ".gv"), _matrix_code("nx.nx_pydot.read_dot(FILE)")),
    Format("Pajek", rb"(?i)\*(network|vertices)", (".net",), _matrix_code("nx.read_pajek(FILE)")),
    Format("LEDA", rb"(#.*\n)*LEDA\.GRAPH", (), _matrix_code("nx.read_leda(FILE)")),
    Format("graph6", rb">>graph6<<", (".g6",), _matrix_code("nx.read_graph6(FILE)")),
    Format("sparse6", rb">>sparse6<<", (".s6",), _matrix_code("nx.read_sparse6(FILE)")),
    Format(
        "a multiline adjacency list", rb"(?s)#[^\n]*\n# GMT .*\{", (), _matrix_code("nx.read_multiline_adjlist(FILE)")
    ),
    Format("an adjacency list", rb"#.*\n# GMT ", (".adjlist",), _matrix_code("nx.read_adjlist(FILE)")),
)
SIGNATURE_BYTES = 2**16


def describe_unsupported_format(path: pathlib.Path) -> str | None:
    """Return an error message with advice on conversion if a graph file has a known unsupported format, else None."""
    with path.open("rb") as file:
        beginning = file.read(SIGNATURE_BYTES).removeprefix(b"\xef\xbb\xbf").lstrip()
    by_content = [each for each in FORMATS if re.match(each.signature, beginning)]
    by_suffix = [each for each in FORMATS if path.suffix.lower() in each.suffixes]
    for name, _, _, array in [*by_content, *by_suffix]:
        return (
            f"the format must be text or .npy, with a matrix or an edge list, got {name}: convert it "
            f"by `np.save('graph.npy', {array})`."
        )
    return None
