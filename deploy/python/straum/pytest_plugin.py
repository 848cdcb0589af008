"""The `kafka_broker` fixture. pytest finds it through the package's entry point."""

from collections.abc import Iterator

import pytest

from straum import Broker


@pytest.fixture
def kafka_broker(request: pytest.FixtureRequest) -> Iterator[Broker]:
    """A new, empty Straum broker. Connect to `kafka_broker.bootstrap_servers`."""
    with Broker() as broker:
        yield broker
    # pytest shows this only if the test has failed.
    request.node.add_report_section("teardown", "broker log", broker.log)
