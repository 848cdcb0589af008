"""Stub for the test module that starts brokers, which kafka-python's source package omits. The
broker under test is already running.
"""


class ExternalService:
    def __init__(self, host, port):
        pass


class SpawnedService:
    def __init__(self, args, env):
        raise NotImplementedError("this test starts its own broker")
