"""The web console, and the Insight and Overview services that it and `rusd ctl` call."""
