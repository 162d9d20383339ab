"""Process-level support: logging, signals, background tasks, system calls and feature levels."""
