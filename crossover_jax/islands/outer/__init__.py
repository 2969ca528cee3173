"""The exchange in which all islands take the same outer steps, with no coordinator. docs/protocol.md has its rules."""
