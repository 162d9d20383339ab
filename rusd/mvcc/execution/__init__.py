"""Executes requests on the store: ranges, puts, deletes, transactions and quotas."""
