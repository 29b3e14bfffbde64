"""What a test uses: a deployed system, and the blocks in which its faults last."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from pytest_skerry.command import Command, EnclosingRun, SkerryError
from pytest_skerry.relay import Address, Relay

TEST = "job:test/0"
FROM_NODE = "node"
RELAY_NOTE = "a relay cannot show connect timeouts, refusals or keepalives; `skerry chaos exec` needs no relay"
TEXT_LENGTH_MAX = 4000


class Block:
    """A context manager for both ``with`` and ``async with``. The latter keeps asyncio's event loop running."""

    def __init__(self, manager: contextlib.AbstractContextManager[None]) -> None:
        self._manager = manager
        self.was_entered = False

    def __enter__(self) -> None:
        __tracebackhide__ = True
        self.was_entered = True
        self._manager.__enter__()

    def __exit__(self, *error: Any) -> None:
        self._manager.__exit__(*error)

    async def __aenter__(self) -> None:
        entering = asyncio.create_task(asyncio.to_thread(self.__enter__))
        try:
            await asyncio.shield(entering)
        except asyncio.CancelledError:  # the thread goes on, so its fault must be healed
            await entering
            await self.__aexit__(None, None, None)
            raise

    async def __aexit__(self, *error: Any) -> None:
        await asyncio.shield(asyncio.to_thread(self.__exit__, *error))


class System:
    """A deployed system. Its methods take selectors such as ``job:db/0``, and raise SkerryError.

    Attributes:
        directory: The run's directory, which gets the report. It is None under ``skerry chaos exec``.
    """

    def __init__(self, run: Command | EnclosingRun, directory: Path | None, home: Path) -> None:
        self.directory = directory
        self._run = run
        self._home = home
        self._relays: dict[tuple[str, int, str], Relay] = {}
        self._faults: list[Block] = []
        self._unhealed: dict[str, bool] = {}
        self._step_numbers = itertools.count(1)
        self._reported_claims: set[str] = set()
        """The claims that a test has failed for. The run's verdict repeats them."""
        self._reported_warnings: set[str] = set()
        self._first_failure = ""
        self._why_broken = ""
        self._has_unchecked_heal = False
        self._has_finished = False

    def members(self, selector: str = "job:*") -> list[str]:
        """Return a selector for each member that matches now. It waits a few seconds for a role that nobody has."""
        __tracebackhide__ = True
        return list(self._run.request("select", selector=selector))

    def address(self, member: str, port: int, *, via: str = TEST) -> Address:
        """Return an address for a TCP port of a member. It stays with that member, also after a restart.

        Under ``skerry chaos exec``, this is the member's own address. Otherwise it is that of a local relay.

        Args:
            member: Selects one member. The member's own IP address does too.
            port: The port inside the member, which need not be published.
            via: The member from which connections come, and whose network faults they meet. With ``"node"``, they
                come from the member's own node, and meet none. Anything but the default is always relayed.
        """
        __tracebackhide__ = True
        if not isinstance(port, int) or not 0 < port < 1 << 16:
            raise SkerryError(f"{port!r} is not a port number")
        member = self._one_member(member)
        via = via if via in (TEST, FROM_NODE) else self._one_member(via)
        host = self._run.request("locate", member=member)
        if not host and via == TEST:  # it uses its node's network, which no fault reaches
            via = FROM_NODE
        if via == TEST and isinstance(self._run, EnclosingRun):
            return Address(host, port)
        if (member, port, via) not in self._relays:
            self._relays[member, port, via] = Relay(self._run, member, port, via)
        return self._relays[member, port, via].address

    def fault(self, name: str, **parameters: Any) -> Block:
        """Return a block during which a fault is in effect. See `skerry chaos faults`.

        Write ``from`` as ``from_``. With ``for_``, the fault ends after that time, even inside the block.
        """
        step = {key.removesuffix("_"): value for key, value in parameters.items()}
        if "file" in step:
            step["file"] = self._home / step["file"]
        block = Block(self._holding(step | {"fault": name}))
        self._faults.append(block)
        return block

    def step(self, text: str) -> Block:
        """Return a block that appears on the report's timeline."""
        return Block(self._marking(text[:TEXT_LENGTH_MAX]))

    def wait_until_ready(self) -> None:
        """Wait until the system is ready again. Raises AssertionError after the system's `timeout`."""
        __tracebackhide__ = True
        with self.step("wait until ready"):
            try:
                self._run.request("wait")
            except SkerryError as error:
                raise AssertionError(str(error)) from None

    def _one_member(self, selector: str) -> str:
        __tracebackhide__ = True
        members = self.members(selector)
        if len(members) != 1:
            raise SkerryError(f"{selector} must select one member, but selects {', '.join(members)}")
        return members[0]

    @contextlib.contextmanager
    def _holding(self, step: Mapping[str, object]) -> Iterator[None]:
        __tracebackhide__ = True
        fault = self._run.request("inject", **step)
        self._unhealed[fault] = True
        try:
            yield
        except KeyboardInterrupt:
            self._unhealed.pop(fault, None)  # the run heals it, without waiting for a rollout or a restart
            raise
        finally:
            self._heal(fault)

    def _heal(self, fault: str) -> None:
        __tracebackhide__ = True
        if self._unhealed.pop(fault, False):  # one step, because another thread may be ending the test
            self._has_unchecked_heal = True
            self._run.request("heal", fault=fault)

    @contextlib.contextmanager
    def _marking(self, text: str) -> Iterator[None]:
        number, status = next(self._step_numbers), "failed"
        self._mark(number, "began", text)
        try:
            yield
            status = "ok"
        finally:
            self._mark(number, status, text)

    def _mark(self, number: int, status: str, text: str) -> None:
        with contextlib.suppress(SkerryError):  # it must not replace the test's own error
            self._run.request("mark", step=number, status=status, text=text[:TEXT_LENGTH_MAX])

    def _end_blocks(self, kept: set[str]) -> list[str]:
        """Heal the faults except `kept`. Return an objection if a block was never entered."""
        for fault in reversed([fault for fault in self._unhealed if fault not in kept]):
            with contextlib.suppress(SkerryError):  # the verdict reports it
                self._heal(fault)
        blocks, self._faults = self._faults, []
        is_complete = all(block.was_entered for block in blocks)
        return [] if is_complete else ["a fault was never injected: write `with system.fault(...):`"]

    def _check(self, test: str) -> list[str]:
        """Watch the system after a test's faults. Return what has gone wrong since the last call."""
        self._has_unchecked_heal = False
        if self._why_broken:
            return []
        try:
            findings = self._run.request("check")
        except SkerryError as error:
            findings = {"failures": {"harness": str(error)}, "warnings": []}
        failures: dict[str, str] = findings["failures"]
        self._reported_claims.update(failures)
        if reason := failures.get("recovered") or failures.get("harness"):
            self._why_broken = f"the shared system has not worked since {test}: {reason}"
        self._warn(findings["warnings"])
        return list(failures.values())

    def _warn(self, texts: list[str]) -> None:
        self._reported_warnings.update(texts)
        for text in texts:
            warnings.warn(text, stacklevel=1)

    def _finish(self) -> list[str]:
        """End the run if the plugin started it. Return the verdict's failures that no test has reported yet."""
        if self._has_finished or not isinstance(self._run, Command) or self.directory is None:
            return []
        self._has_finished = True
        objections = self._end_blocks(set())
        failure = self._first_failure or "".join(objections)
        code = self._run.finish(failure[:TEXT_LENGTH_MAX])
        try:
            result = json.loads((self.directory / "result.json").read_bytes())
        except (OSError, ValueError):
            return [f"Skerry exited with {code}, and without a verdict"]
        of_test = (text for claim in result["claims"] if claim["name"] == "test" for text in claim["warnings"])
        self._warn([text for text in of_test if text not in self._reported_warnings])
        if result["verdict"] == "pass":
            return [f"Skerry exited with {code}"] if code else []
        reported = self._reported_claims | ({"test"} if failure else set())
        unmet = {claim["name"] for claim in result["claims"] if claim["status"] != "held" and not claim["waived"]}
        if unmet and unmet <= reported:
            return objections
        return [f"Skerry's verdict is {result['verdict']}: " + "\n".join(result["reasons"])]

    def _describe(self) -> str:
        """Return what a failed test should show of the run."""
        output = self._run.output() if isinstance(self._run, Command) else ""
        is_relayed = any(via != FROM_NODE for _, _, via in self._relays)
        return output + f"\nnote: {RELAY_NOTE}" * (is_relayed and not self._has_finished)  # a verdict has the note

    def _close(self) -> None:
        if isinstance(self._run, Command):
            self._run.close()
        relays, self._relays = self._relays, {}
        for relay in relays.values():
            relay.close()
        for (member, port, _), relay in relays.items():
            for refusal in sorted(relay.refusals):
                warnings.warn(f"the address of {member}, port {port}, refused {refusal}", stacklevel=1)
