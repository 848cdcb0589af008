"""The fixture that gives each test its own containers."""

import tempfile
from pathlib import Path

import pytest

from containers import Engine


@pytest.fixture
def engine():
    with tempfile.TemporaryDirectory() as directory:
        engine = Engine(Path(directory))
        yield engine
        engine.close()
