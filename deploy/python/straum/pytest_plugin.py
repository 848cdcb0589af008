"""The `kafka_broker` fixture. pytest finds it through the package's entry point."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from straum import Broker


@pytest.fixture
def kafka_outbox_url() -> str | None:
    """The database whose outbox `kafka_broker` relays. Override this fixture to have one."""
    return None


@pytest.fixture
def kafka_broker(request: pytest.FixtureRequest, kafka_outbox_url: str | None) -> Iterator[Broker]:
    """A new, empty Straum broker. Connect to `kafka_broker.bootstrap_servers`."""
    with Broker(outbox=kafka_outbox_url) as broker:
        yield broker
    # pytest shows this only if the test has failed.
    request.node.add_report_section("teardown", "broker log", broker.log)
