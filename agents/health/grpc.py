"""The gRPC health checking protocol, `grpc.health.v1`, over a connection without TLS.

Import this module only when a probe needs it, so that other nodes do not pay for grpclib and protobuf.
"""

from __future__ import annotations

from typing import Final

from grpclib.client import Channel, Handler
from grpclib.encoding.proto import ProtoCodec
from grpclib.exceptions import GRPCError
from grpclib.health.v1.health_grpc import HealthStub
from grpclib.health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpclib.protocol import H2Protocol

RECEIVED_BYTES_MAX: Final = 10 << 10
_STATUS_NAMES: Final = {number: name for name, number in HealthCheckResponse.ServingStatus.items()}


class _BoundedProtocol(H2Protocol):
    """Close the connection after `RECEIVED_BYTES_MAX`. grpclib would buffer a message of 4 GiB for a workload."""

    _received_bytes = 0

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        if self._received_bytes > RECEIVED_BYTES_MAX:
            self.processor.close()
            return
        try:
            super().data_received(data)
        except (NotImplementedError, UnicodeError):  # an unknown frame, or a header that is not ASCII
            self.processor.close()


class _BoundedChannel(Channel):
    """A channel that uses `_BoundedProtocol`.

    grpclib has no public way to choose the protocol, so this overrides a private method. If grpclib stops calling it,
    the `HugeHealth` case in ``tests/unit/agents/health/test_actions.py`` fails.
    """

    def _protocol_factory(self) -> H2Protocol:
        return _BoundedProtocol(Handler(), self._config, self._h2_config)


async def check(host: str, port: int, service: str) -> str:
    """Return why `service` is not serving, or "". The text never quotes the workload. Raises OSError."""
    try:
        async with _BoundedChannel(host, port, codec=ProtoCodec()) as channel:
            response = await HealthStub(channel).Check(HealthCheckRequest(service=service))
    except GRPCError as error:
        return f"gRPC health check failed with {error.status.name}"
    except OSError:
        raise
    except Exception:  # grpclib has no common error for malformed responses, and none of them may end the agent
        return f"port {port}: no valid gRPC response"
    if response.status == HealthCheckResponse.SERVING:
        return ""
    return f"gRPC health check returned {_STATUS_NAMES.get(response.status, response.status)}"
