"""The HTTP endpoints of the client port: the JSON gateway, health checks and debug pages."""
