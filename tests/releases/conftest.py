from tests.impl.conftest import address, loopback, store

__all__ = ["address", "loopback", "store"]
