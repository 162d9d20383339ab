"""TLS for client and peer connections: configuration, certificate checks and transports."""
