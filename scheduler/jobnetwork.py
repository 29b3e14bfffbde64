from __future__ import annotations

from scheduler.errors import JobFileError
from scheduler.jobspec import JobSpec, Port


def check_network(spec: JobSpec) -> None:
    """Raise JobFileError if ports collide or do not suit the network mode."""
    _check_ports(spec.ports)
    if spec.network == "none" and spec.ports:
        raise JobFileError(
            "a job with network none cannot have ports", hint="leave the ports out, or use network bridge",
            field="ports",
        )  # fmt: skip
    for position, port in enumerate(spec.ports):
        if port.protocol == "UDP" and network_mode(spec) != "host":
            raise JobFileError(
                f"ports[{position}].protocol: a bridge network publishes only TCP ports",
                hint="use network host, and leave containerPort out", field=f"ports[{position}].protocol",
            )  # fmt: skip
        if spec.network == "host" and _container_port(port) != port.host_port:
            raise JobFileError(
                f"ports[{position}].containerPort: a job with network host listens directly on hostPort",
                hint="leave containerPort out, or use network bridge",
                field=f"ports[{position}].containerPort",
            )


def network_mode(spec: JobSpec) -> str:
    """Return the network mode that the job sets or needs. "" leaves the choice to the node."""
    return spec.network or ("bridge" if _maps_ports(spec) else "host" if _uses_udp(spec) else "")


def container_ports(spec: JobSpec) -> tuple[int, ...]:
    """Return the container ports, or () if each equals its host port."""
    return tuple(map(_container_port, spec.ports)) if _maps_ports(spec) else ()


def protocols(spec: JobSpec) -> tuple[str, ...]:
    """Return the protocol of each port, or () if all are TCP."""
    return tuple(port.protocol for port in spec.ports) if _uses_udp(spec) else ()


def _check_ports(ports: tuple[Port, ...]) -> None:
    names: dict[str, int] = {}
    numbers: dict[tuple[int, str], int] = {}
    for position, port in enumerate(ports):
        if port.name in names:
            raise JobFileError(
                f"ports[{position}].name {port.name!r} is taken by ports[{names[port.name]}]",
                hint="give each port its own name", field=f"ports[{position}].name",
            )  # fmt: skip
        number = port.host_port, port.protocol
        if number in numbers:
            raise JobFileError(
                f"ports[{position}].hostPort {port.host_port} is taken by ports[{numbers[number]}]",
                hint="give each port its own number", field=f"ports[{position}].hostPort",
            )  # fmt: skip
        names[port.name] = numbers[number] = position


def _container_port(port: Port) -> int:
    return port.host_port if port.container_port is None else port.container_port


def _maps_ports(spec: JobSpec) -> bool:
    return any(_container_port(port) != port.host_port for port in spec.ports)


def _uses_udp(spec: JobSpec) -> bool:
    return any(port.protocol == "UDP" for port in spec.ports)
