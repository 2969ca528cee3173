"""Assigns parameters to segments, the paper's "chromosomes", by their module paths.

A name is the path of a leaf in the parameters, joined by '/': `jax.tree_util.keystr(path, simple=True, separator="/")`,
such as 'layer1/0/conv1/kernel'. Both functions return a segment's label. Leaves with equal labels are sent to the same
peer; they are adjacent in JAX's order of leaves.
"""


def fine(name: str) -> str:
    """Return a parameter's segment label, one per residual block: 18 for ResNet-50, 10 for ResNet-18.

    Reference: Yeo et al., Crossover-SGD, arXiv:2012.15198.

    >>> fine("layer1/0/conv1/kernel"), fine("stem/conv1/kernel"), fine("fc/bias")
    ('layer1/0', 'stem', 'fc')
    """
    first, *rest = name.split("/")
    return f"{first}/{rest[0]}" if rest and rest[0].isdigit() else first


def coarse(name: str) -> str:
    """Return a parameter's segment label, one per top-level module: 6 for ResNet-50.

    Reference: Yeo et al., Crossover-SGD, arXiv:2012.15198.

    >>> coarse("layer1/0/conv1/kernel")
    'layer1'
    """
    return name.split("/")[0]
