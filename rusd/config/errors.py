"""The exception for an invalid configuration."""


class ConfigError(Exception):
    """The configuration is invalid. The message is one line, and the process exits with
    `exit_code`.
    """

    def __init__(self, text: str, exit_code: int = 1) -> None:
        super().__init__(text)
        self.exit_code = exit_code
