"""Contains the function that test_tracing.py runs in a separate process.

The function checks that training does not import OpenTelemetry. So this module must not import it, either.
"""

import asyncio
import json
import sys
from multiprocessing.connection import Connection

from tests.daemon.rig import Rig, config


def report_imports(end: Connection) -> None:
    """Train without `--tracing`. Then send the names of all modules of OpenTelemetry that were imported. The list must be empty."""
    asyncio.run(Rig(config(peers=2, max_rounds=3), over="grpc").run())
    end.send_bytes(json.dumps([name for name in sys.modules if name.startswith("opentelemetry")]).encode())
    end.close()
