"""A member's own work: ends leases, compacts the history, cuts the log, compares the data."""
