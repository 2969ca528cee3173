"""Reads a gossip topology from a text or `.npy` file with a mixing matrix, an adjacency matrix or an edge list.

`_parse_graph_file` splits text into cells, tries them as a square matrix, and otherwise reads them as an edge list.
Most other helpers recognize the headers, index columns and separators that spreadsheets, pandas and networkx write.
"""

import ast
import csv
import json
import os
import pathlib
import re
import unicodedata
from typing import NamedTuple

import numpy as np
from jaxtyping import Float

from crossover_jax.topology.formats import describe_unsupported_format
from crossover_jax.topology.matrices import MAX_WORKERS, ROUNDING, as_rounds, estimate_rounding, metropolis
from crossover_jax.topology.pool import Pool

MAX_BYTES = 2**28
# Column names that are recognized in the header of an edge list.
SOURCE_COLUMNS = ("source", "src", "from", "u", "i", "node1", "sender")
TARGET_COLUMNS = ("target", "dst", "to", "v", "j", "node2", "receiver", "destination")
WEIGHT_COLUMNS = ("weight", "weights", "w")
SPREADSHEET_ERROR = r"#(?:N/A|NAME\?|(?:DIV/0|NULL|NUM|REF|VALUE)!)"
COMMENT = rf"(?:^| )(?!{SPREADSHEET_ERROR})#|```"  # does not match a colour such as '#ff0000' in attributes
FORMATS = "a square matrix, or an edge list with two workers on each line"


class Line(NamedTuple):
    """The cells of one line of a text file, with its line number."""

    number: int
    cells: list[str]


class Graph(NamedTuple):
    """The matrix that a graph file holds, and how it was read."""

    matrix: np.ndarray  # one or a stack, of mixing weights or of 0 and 1
    header: str = ""  # a description of the skipped header, for messages; empty for .npy
    is_edge_list: bool = False


def read(path: str | os.PathLike, num_workers: int) -> Pool:
    """Read a gossip topology from a file with a mixing matrix, an adjacency matrix or an edge list.

    The file is `.npy`, or text with commas, semicolons, tabs or spaces, with or without a header. It holds one of:

    * a mixing matrix, or in `.npy` a stack of them, which are the rounds;
    * an adjacency matrix of 0 and 1, or a stack of them, which get the weights of `metropolis`;
    * an undirected edge list, as networkx or pandas write it. Workers are its nodes in sorted order. It gets the
      weights of `metropolis` too, unless a third column has the mixing weights.

    Raises `ValueError`, which names the file and the cause.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     _ = pathlib.Path(folder, "path.csv").write_text("source,target\\na,b\\nb,c")
    ...     read(f"{folder}/path.csv", 3).num_peers
    2
    """
    return read_with_summary(path, num_workers)[0]


def read_with_summary(path: str | os.PathLike, num_workers: int) -> tuple[Pool, str]:
    """Read a topology from a file, and also return a line that says how the file was understood.

    Headers and the direction of links have to be guessed, so the summary lets the user check the guess.
    """
    file = pathlib.Path(path).expanduser()
    try:
        graph = _parse_graph_file(file, num_workers)
        rounds = as_rounds(graph.matrix)
        _require_size(rounds.shape[-1], num_workers)
    except OSError as error:
        raise ValueError(f"the graph {path} cannot be read: {error.strerror}.") from None
    except (ValueError, EOFError, csv.Error) as error:
        raise ValueError(f"in {path}, {describe_unsupported_format(file) or error}") from None

    is_adjacency = bool(np.isin(graph.matrix, (0, 1)).all())
    summary = _summarize_graph(graph, rounds, is_adjacency)
    try:
        pool = Pool.from_matrix([metropolis(links) for links in rounds] if is_adjacency else graph.matrix)
    except ValueError as error:
        advice = "; save a directed graph as a mixing matrix" if graph.is_edge_list else ""
        raise ValueError(f"in {path}, {error} It was {summary}{advice}.") from None
    if is_adjacency:
        summary += "; Metropolis weights"
    elif (change := max(np.abs(pool.matrix(p) - weights).max() for p, weights in enumerate(rounds))) > 1e-12:
        summary += f"; rounded weights were changed by at most {change:.1g}, so that they sum to 1"
    return pool, summary


def _summarize_graph(graph: Graph, rounds: Float[np.ndarray, "pool workers workers"], is_adjacency: bool) -> str:
    """Describe in one line how a graph file was read: its kind, direction, number of links and header."""
    links = (rounds > 0) & ~np.eye(rounds.shape[-1], dtype=bool)
    is_directed = not np.allclose(rounds, rounds.swapaxes(1, 2))
    content = "edge list" if graph.is_edge_list else "adjacency matrix" if is_adjacency else "mixing matrix"
    parts = [f"read as {'a directed' if is_directed else 'an undirected'} {content}"]
    if len(rounds) > 1:
        parts[0] += f" for each of {len(rounds)} rounds"
    parts.append(f"{links.sum() if is_directed else links.sum() // 2} links")
    return ", ".join([*parts, graph.header] if graph.header else parts)


def _parse_graph_file(path: pathlib.Path, num_workers: int) -> Graph:
    """Parse a text or `.npy` file as a matrix or an edge list."""
    if (size := path.stat().st_size) > MAX_BYTES:
        raise ValueError(f"a graph must take at most {MAX_BYTES >> 20} MiB, got {size >> 20}: save its edge list.")
    content = path.read_bytes()
    if content.startswith(b"\x93NUMPY"):
        array = np.load(path, allow_pickle=False)
        if array.ndim != 2 or (array.shape[0] == array.shape[1] and not _could_be_edges(array)):
            return Graph(array)
        rows = array.T if array.shape[0] == 2 < array.shape[1] else array  # the `edge_index` of graph networks
        lines = [Line(number, list(map(str, row))) for number, row in enumerate(rows.tolist(), start=1)]
        return Graph(_parse_edge_list(_strip_header(lines), num_workers), is_edge_list=True)
    lines = _split_into_cells(unicodedata.normalize("NFKC", _decode_text(content)))
    if not lines:
        raise ValueError(f"there must be {FORMATS}, got nothing.")
    if (matrix := _parse_matrix(lines)) is not None:
        return Graph(matrix, _describe_header(lines, len(matrix)))
    edges = _strip_header(lines)
    header = _describe_header(lines, len(edges))
    if edges == lines and edges[0].cells == ["0", "1"]:  # pandas writes that header for columns without names
        header += f" (line {edges[0].number}, {_quote_line(edges[0])}, is a link)"
    return Graph(_parse_edge_list(edges, num_workers), header, is_edge_list=True)


def _describe_header(lines: list[Line], num_rows: int) -> str:
    """Describe the header line that was skipped above the last `num_rows` lines, if there is one."""
    above = lines[: len(lines) - num_rows]
    return f"below the header {_quote_line(above[-1])} in line {above[-1].number}" if above else "no header"


def _quote_line(line: Line) -> str:
    """Quote a line for a message, shortened to 40 characters."""
    text = ",".join(line.cells)
    return repr(text if len(text) <= 40 else f"{text[:37]}...")


def _require_size(size: int, num_workers: int) -> None:
    """Raise `ValueError` unless the graph has one node per worker."""
    if size != num_workers:
        raise ValueError(f"the graph must have a node for each of the {num_workers} workers, got {size} nodes.")


# From bytes to cells


def _decode_text(content: bytes) -> str:
    """Decode a file as Unicode. Raises `ValueError` for binary files and XML."""
    # Only the names of nodes and columns depend on Excel's code page, and its bytes keep them apart and in order.
    text = content.decode(json.detect_encoding(content), errors="surrogateescape")
    if "\0" in text or text.lstrip().startswith("<"):
        raise ValueError("the format must be text or .npy: save it as CSV, by `numpy.save` or by `write_edgelist`.")
    return text


def _split_into_cells(text: str) -> list[Line]:
    """Split text into lines of cells, detecting the separator, and skipping comments and empty lines."""
    texts = {number: re.split(COMMENT, line)[0] for number, line in enumerate(text.splitlines(), start=1)}
    texts = {number: line for number, line in texts.items() if line.strip(' \t,;|"\x1a')}
    # networkx writes attributes as a dict, and the nodes of a grid as tuples. Both hold commas and spaces.
    bracketed = r"\{.*\}|\([^()]*\)"
    masked_lines = [re.sub(rf'{bracketed}|"[^"]*"', "x", line) for line in texts.values()]
    # The separator is the first candidate that occurs in most lines, outside of brackets and quotes.
    separator = next(
        (mark for mark in ";\t|," if 2 * sum(mark in line for line in masked_lines) > len(masked_lines)), None
    )
    lines = []
    for number, line in texts.items():
        line = re.sub(rf'"[^"]*"|({bracketed})', lambda match: f'"{match[0]}"' if match[1] else match[0], line)
        if separator is None:
            line = " ".join(line.split())
        (cells,) = csv.reader([line], delimiter=separator or " ", skipinitialspace=separator != "\t")
        cells = [cell.strip() for cell in cells]
        while cells and not cells[-1]:
            cells.pop()
        lines.append(Line(number, cells))
    lines = [line for line in lines if line.cells]
    num_empty_columns = min((next(i for i, cell in enumerate(line.cells) if cell) for line in lines), default=0)
    return [Line(line.number, line.cells[num_empty_columns:]) for line in lines]


def _parse_number(cell: str) -> float | None:
    """Parse a number such as 0.25, 0,25 or 1/4. Returns None for other text."""
    numerator, _, denominator = {"true": "1", "false": "0"}.get(cell.lower(), cell).replace(",", ".").partition("/")
    try:
        return float(numerator) / float(denominator or 1)
    except (ValueError, ZeroDivisionError):
        return None


def _is_text(line: Line) -> bool:
    """Return whether no cell of a line is a number."""
    return all(_parse_number(cell) is None for cell in line.cells)


# Matrices


def _parse_matrix(lines: list[Line]) -> Float[np.ndarray, "workers workers"] | None:
    """Parse lines as a square matrix, skipping any header and column of names. Returns None for an edge list."""
    width = len(lines[-1].cells)
    if any(map(_edge_columns, lines)):
        return None
    for size in (width, width - 1):  # without, and then with, a first column of row names
        above, body = lines[:-size], lines[-size:]
        if size < 2 or len(body) < size or any(len(line.cells) != width for line in body):
            continue
        values = [[_parse_number(cell) for cell in line.cells[-size:]] for line in body]
        if any(None in row for row in values) or _could_be_edges(np.array(values)):
            continue
        row_names = [line.cells[0] for line in body]
        column_names = above[-1].cells[-size:] if above else []
        numberings = [[str(first + i) for i in range(size)] for first in (0, 1)]
        is_header = not above or column_names in numberings or _is_text(above[-1]) or not above[-1].cells[0]
        if not is_header or not all(map(_is_text, above[:-1])):
            continue
        if size == width:
            _require_ascending(column_names)
            return np.array(values)
        if sorted(set(row_names)) == sorted(column_names):
            return np.array(values)[:, [column_names.index(name) for name in row_names]]
        if row_names in numberings or all(_parse_number(name) is None for name in row_names):
            return np.array(values)
    # An edge list has at most three columns, plus perhaps a pandas index, whose header cell is empty.
    if width > 3 + (not lines[0].cells[0]):
        raise ValueError(_describe_table_error(lines))
    return None


def _require_ascending(column_names: list[str]) -> None:
    """Raise `ValueError` if the numbered columns of a matrix are out of order.

    If the rows have no names, it is unclear whether they follow the columns' positions or their numbers.
    """
    is_numbered = len({re.sub(r"\d+", "0", name) for name in column_names}) == 1
    if is_numbered and column_names != sorted(column_names, key=_natural_order):
        raise ValueError(
            f"numbered columns must be in order, got {', '.join(column_names[:8])}: sort them, or name the rows too."
        )


def _describe_table_error(lines: list[Line]) -> str:
    """Explain why these lines are no square matrix of numbers."""
    rows = [line for line in lines if not _is_text(line)]
    has_names = all(_parse_number(line.cells[0]) is None for line in rows)
    has_numbered_header = bool(rows) and rows[0] == lines[0] and rows[0].cells[:2] in (["", "0"], ["", "1"])
    for number, cells in rows[has_numbered_header:]:
        for column, cell in enumerate(cells[has_names:], start=1 + has_names):
            if _parse_number(cell) is None:
                return f"a matrix must hold only numbers, got {cell[:30]!r} in line {number}, column {column}."
    widths = " or ".join(map(str, sorted({len(line.cells) - has_names for line in rows}))) or "no"
    return f"there must be {FORMATS}, got {len(rows)} lines of {widths} numbers."


def _could_be_edges(square: np.ndarray) -> bool:
    """Return whether a small square array is really an edge list.

    Two or three edges can form a square array too. It then has a worker index of 2 or more, which cannot be a weight.
    """
    return len(square) <= 3 and square.dtype.kind in "iuf" and bool((square >= 2).any())


# Edge lists


def _edge_columns(line: Line) -> list[int]:
    """Return the columns of source, target and any weight in an edge list's header; none for any other line."""
    names = [re.sub(r"[\W_]", "", cell.lower()) for cell in line.cells]
    columns = [
        [i for i, name in enumerate(names) if name in known]
        for known in (SOURCE_COLUMNS, TARGET_COLUMNS, WEIGHT_COLUMNS)
    ]
    return [indices[0] for indices in columns if indices] if columns[0] and columns[1] else []


def _strip_header(lines: list[Line]) -> list[Line]:
    """Remove an edge list's header and index, leaving lines of source, target and any weight."""
    has_numbers = _parse_number(lines[-1].cells[0]) is not None
    for index, line in enumerate(lines):
        columns = _edge_columns(line)
        # If nodes have names, a line of single letters such as "u v" may be an edge and not a header.
        if columns and (has_numbers or len(line.cells[columns[0]]) > 1):
            body = lines[index + 1 :]
            return [Line(number, [cells[i] if i < len(cells) else "" for i in columns]) for number, cells in body]
    while len(lines) > 1 and _is_header(lines[0], lines[-1]):
        header, *lines = lines
        if not header.cells[0]:  # above the index of a data frame
            lines = [Line(number, cells[1:]) for number, cells in lines]
    return lines


def _is_header(line: Line, last: Line) -> bool:
    """Return whether a line is a title or a header. pandas numbers the columns that have no names."""
    if line.cells[:3] == ["", "0", "1"]:
        return True
    if line.cells == ["0", "1", "2"] and 0 < (_parse_number(last.cells[-1]) or 0) < 1:  # no mixing weight is 2
        return True
    if len(line.cells) == 1 or _parse_number(last.cells[0]) is not None:
        return _is_text(line)
    return line.cells[:2] == ["0", "1"]


def _parse_edge_list(lines: list[Line], num_workers: int) -> Float[np.ndarray, "workers workers"]:
    """Convert an edge list to an adjacency matrix, or to a mixing matrix if the edges have weights."""
    edges: dict[tuple[str, str], float] = {}
    for line in lines:
        source, target, weight = _parse_edge(line)
        if edges.get((source, target), edges.get((target, source), weight)) != weight:
            raise ValueError(f"line {line.number} gives {source} and {target} a second weight: save a mixing matrix.")
        edges[source, target] = weight
    links = {pair: weight for pair, weight in edges.items() if pair[0] != pair[1]}
    one_way = [pair for pair in links if pair[::-1] not in links]
    if 0 < len(one_way) < len(links):
        twice = next(pair for pair in links if pair[::-1] in links)
        raise ValueError(
            f"an edge list must be undirected, got {' '.join(twice)} in both directions and {' '.join(one_way[0])} in "
            "one: list each link once, or save a directed graph as a mixing matrix."
        )
    worker_of = _number_nodes({node for pair in edges for node in pair}, num_workers)
    weights = np.zeros((num_workers, num_workers))
    for (source, target), weight in links.items():
        weights[worker_of[source], worker_of[target]] = weights[worker_of[target], worker_of[source]] = weight
    if set(links.values()) <= {0, 1}:
        return weights
    rounding = estimate_rounding(np.array(list(edges.values())))
    for node, worker in worker_of.items():
        total = weights[worker].sum()
        tolerance = ROUNDING + rounding * (1 + np.count_nonzero(weights[worker]))
        if total > 1 + tolerance or abs(total + edges.get((node, node), 1 - total) - 1) > tolerance:
            raise ValueError(
                f"the weights of a node must leave it the rest to 1, got {total + edges.get((node, node), 0):.6g} in "
                f"all for node {node}: if they are no mixing weights, leave them out, as by `data=False` in networkx."
            )
    return weights + np.diag(np.maximum(1 - weights.sum(1), 0))


def _parse_edge(line: Line) -> tuple[str, str, float]:
    """Parse a line of an edge list as source, target and weight."""
    problem = f"line {line.number} is neither an edge nor a row of a square matrix"
    if len(line.cells) not in (2, 3) or not all(line.cells):
        raise ValueError(f"{problem}: an edge is two workers and perhaps a weight, got {line.cells[:5]}.")
    nodes = []
    for cell in line.cells[:2]:
        number = _parse_number(cell)
        if (number is not None and not number.is_integer()) or re.match(SPREADSHEET_ERROR, cell):
            raise ValueError(f"{problem}: {cell} is no worker.")
        nodes.append(cell if number is None else str(int(number)))
    weight = line.cells[2] if len(line.cells) == 3 else "1"
    if weight.startswith("{"):
        try:
            weight = str(ast.literal_eval(re.sub(r"np\.\w+\(", "(", weight)).get("weight", 1))
        except (ValueError, SyntaxError, AttributeError):
            raise ValueError(f"{problem}: leave out the attributes, by `data=False` in networkx.") from None
    if (number := _parse_number(weight)) is None or not np.isfinite(number):
        raise ValueError(f"{problem}: {weight} is no weight.")
    return nodes[0], nodes[1], number


def _number_nodes(nodes: set[str], num_workers: int) -> dict[str, int]:
    """Assign a worker index to each node name of an edge list."""
    if num_workers > MAX_WORKERS:
        raise ValueError(f"a graph must have at most {MAX_WORKERS} workers, got {num_workers}.")
    if str(num_workers - 1) in nodes and all(node.isdecimal() and int(node) < num_workers for node in nodes):
        # A missing number is a worker without links, which a later check reports.
        return {node: int(node) for node in sorted(nodes, key=int)}
    _require_size(len(nodes), num_workers)
    return {node: worker for worker, node in enumerate(sorted(nodes, key=_natural_order))}


def _natural_order(name: str) -> tuple[str, str]:
    """Return a sort key by which gpu2 comes before gpu10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), name), name
