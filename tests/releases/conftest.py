from tests.impl.conftest import loopback

__all__ = ["loopback"]
