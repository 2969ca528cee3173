"""One island among others: asking and answering, and who is there."""
