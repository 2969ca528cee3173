"""An island's endpoint for requests (`node`), and how it discovers its peers and tracks which are alive."""
