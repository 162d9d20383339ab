"""The web console, and two rusd-specific gRPC services that the console and `rusd ctl` call:
Insight (key usage, history and load) and Overview (cluster status).
"""
