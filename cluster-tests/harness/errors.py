"""The error of a call that does not go through the SDK."""

ALREADY_EXISTS = 6
UNAVAILABLE = 14
# Also DEADLINE_EXCEEDED and RESOURCE_EXHAUSTED.
TRANSIENT_CODES = (UNAVAILABLE, 4, 8)


class RpcError(Exception):
    """A failed call. `code` is its gRPC status code."""

    def __init__(self, code, message):
        super().__init__(f"code {code}: {message}")
        self.code = code
