"""The rules of the startup decision. `rusd.membership.decision` lists them in order."""
