"""The status of Trunkline's own settings of a stream or consumer."""

import json
from typing import Any

from bench import WAIT_SECONDS_MAX
from nats.aio.client import Client


async def status_of(connection: Client, request: str) -> Any:
    """Sends an info request, such as STREAM.INFO.ORDERS, that asks for the status."""
    response = await connection.request(f"$JS.API.{request}", b'{"trunkline": true}', timeout=WAIT_SECONDS_MAX)
    return json.loads(response.data)["trunkline"]
