"""An island inside a trainer that knows nothing of islands. It needs only the public methods of `Island`."""
