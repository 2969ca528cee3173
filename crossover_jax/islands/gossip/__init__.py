"""The exchange in which two islands at a time average a segment."""
