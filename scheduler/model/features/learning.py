"""Trained models as plain arrays, and a learned policy's settings and decisions. Decoding checks every shape."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated, Final, Literal, TypeVar, get_args

import msgspec
from msgspec import Meta, Struct

from cluster.errors import FormatTooNew
from cluster.serialization.stored import StoredFormat

MODEL_BYTES_MAX: Final = 256 << 10
STATES_MAX: Final = 1024
WIDTH_MAX: Final = 64
HORIZON_MAX: Final = 16
DECISIONS_KEPT: Final = 32
REASON_CHARS_MAX: Final = 512

Action = Literal["binpack", "spread", "rebalance", "scale"]
ACTIONS: Final[tuple[Action, ...]] = get_args(Action)
Feature = Literal["load", "load_in_use", "highest", "imbalance", "in_use", "saturated", "pending", "trend", "binpack"]
FEATURES: Final[tuple[Feature, ...]] = get_args(Feature)
"""The order of an observation. `scheduler.features.learning.policy.Observer` defines them."""
Mode = Literal["shadow", "active", "off"]

Seconds = Annotated[int, Meta(ge=1, le=86_400)]
_Number = Annotated[float, Meta(ge=-1e9, le=1e9)]
_Vector = Annotated[tuple[_Number, ...], Meta(min_length=1, max_length=2 * WIDTH_MAX)]
_Text = Annotated[str, Meta(max_length=REASON_CHARS_MAX)]
T = TypeVar("T")


class _Fields(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options shared by the parts of a model file."""


class Layer(_Fields, frozen=True, kw_only=True):
    """The function ``weights @ x + bias``. `weights` has a row for each output."""

    weights: Annotated[tuple[_Vector, ...], Meta(min_length=1, max_length=2 * WIDTH_MAX)]
    bias: _Vector

    def __post_init__(self) -> None:
        _check_length("bias", self.bias, len(self.weights))
        for number, row in enumerate(self.weights):
            _check_length(f"weights[{number}]", row, len(self.weights[0]))


class Bins(_Fields, frozen=True, kw_only=True):
    """Divides a feature into ranges. A value that equals an edge is in the lower range."""

    feature: Feature
    edges: Annotated[tuple[_Number, ...], Meta(min_length=1, max_length=16)]

    def __post_init__(self) -> None:
        if any(low >= high for low, high in pairwise(self.edges)):
            raise ValueError("the edges must increase")


class QTable(_Fields, frozen=True, kw_only=True, tag_field="kind", tag="q-table"):
    """The value of each action in each state. States count through the bins, the last one fastest."""

    bins: Annotated[tuple[Bins, ...], Meta(min_length=1, max_length=len(FEATURES))]
    values: Annotated[
        tuple[tuple[_Number | None, _Number | None, _Number | None, _Number | None], ...], Meta(max_length=STATES_MAX)
    ]
    """In the order of `ACTIONS`. None marks an action that training did not try often enough in that state."""

    def __post_init__(self) -> None:
        _check_length("values", self.values, math.prod(len(binning.edges) + 1 for binning in self.bins))


class Network(_Fields, frozen=True, kw_only=True, tag_field="kind", tag="network"):
    """A perceptron from `FEATURES` to the logits of `ACTIONS`, with tanh between its layers."""

    layers: Annotated[tuple[Layer, ...], Meta(min_length=1, max_length=3)]

    def __post_init__(self) -> None:
        width = len(FEATURES)
        for number, layer in enumerate(self.layers):
            _check_length(f"layers[{number}].weights[0]", layer.weights[0], width)
            width = len(layer.bias)
        _check_length(f"layers[{len(self.layers) - 1}].bias", self.layers[-1].bias, len(ACTIONS))


class PolicyModel(_Fields, frozen=True, kw_only=True):
    """The file that ``skerry policy train`` writes."""

    interval_seconds: Seconds
    """The time between two decisions in training."""
    alpha: Annotated[float, Meta(ge=0, le=1000)]
    beta: Annotated[float, Meta(ge=0, le=1000)]
    """The weights of latency and cost in the reward."""
    trained_on: Annotated[tuple[Annotated[str, Meta(max_length=16)], ...], Meta(max_length=1024)] = ()
    """Digests of the training files, so that an evaluation can refuse them."""
    function: QTable | Network


class LstmModel(_Fields, frozen=True, kw_only=True):
    """The file that ``skerry policy train-forecast`` writes. `scheduler.usage.lstm` defines the inputs."""

    step_seconds: Seconds
    periods: Annotated[tuple[Annotated[int, Meta(ge=2, le=2048)], ...], Meta(min_length=1, max_length=4)]
    """The seasons, in steps."""
    window: Annotated[int, Meta(ge=1, le=WIDTH_MAX)]
    """The steps that the LSTM reads for one forecast."""
    scale: Annotated[float, Meta(ge=1e-6, le=100)]
    """Inputs and outputs are changes of the load's logarithm, divided by this."""
    gates: Layer
    """From the inputs and the hidden state to the input, forget, cell and output gates."""
    head: Layer
    """From the last hidden state to one change for each step ahead."""

    def __post_init__(self) -> None:
        hidden, horizon = len(self.head.weights[0]), len(self.head.bias)
        if horizon > min(HORIZON_MAX, *self.periods):
            raise ValueError(f"head.bias has {horizon} values, more than {HORIZON_MAX} or than a period")
        _check_length("gates.bias", self.gates.bias, 4 * hidden)
        _check_length("gates.weights[0]", self.gates.weights[0], 1 + len(self.periods) * (2 + horizon) + hidden)


class LearnedPolicy(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A model, and where it runs."""

    model: PolicyModel
    pool: Annotated[str, Meta(max_length=63)] = "default"
    """The pool that it observes and rebalances. The profile that it selects is the whole cluster's."""
    interval_seconds: Seconds | None = None
    """The time between two decisions. Default: the model's."""

    @property
    def period_s(self) -> int:
        """The time between two decisions."""
        return self.interval_seconds or self.model.interval_seconds


class PolicyDecision(Struct, frozen=True):
    """A learned policy's action, with its reason and outcome. A paused or undecided policy has no action."""

    time_ms: Annotated[int, Meta(ge=0, le=1 << 47)]
    mode: Mode
    action: Action | None
    reason: _Text
    outcome: _Text


class Deployment(Struct, frozen=True):
    """The replicated state of the cluster's learned policy."""

    policy: LearnedPolicy
    mode: Mode
    index: int
    """The log index at which the model or the mode last changed."""
    decisions: tuple[PolicyDecision, ...] = ()
    """Newest first. A decision that only repeats the one before is not recorded."""
    has_decided: bool = False
    """Whether this model has chosen an action in this cluster."""


POLICY_FORMAT: Final = StoredFormat(PolicyModel, 1)
LSTM_FORMAT: Final = StoredFormat(LstmModel, 1)


def decode_model(data: bytes, kind: StoredFormat[T]) -> T:
    """Decode a model file.

    Raises:
        ValueError: It is malformed, too large or too new. If it is malformed, the message ends with a JSON path, or a
            line and column.
    """
    if len(data) > MODEL_BYTES_MAX:
        raise ValueError(f"a model may have at most {MODEL_BYTES_MAX >> 10} KiB")
    try:
        return kind.decode(data, "it")
    except FormatTooNew as error:
        raise ValueError(error.message) from None
    except msgspec.ValidationError as error:
        problem, _, place = str(error).partition(" - at ")
        raise ValueError(f"{problem[:200]}, at {place.strip('`') or '$'}") from None
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        found = re.search(r" \(byte (\d+)\)", str(error))
        lines = data[: int(found[1]) if found else len(data)].split(b"\n")
        problem = str(error).partition(" (byte")[0]
        raise ValueError(f"{problem}, at line {len(lines)}, column {len(lines[-1]) + 1}") from None


def _check_length(name: str, values: Sequence[object], length: int) -> None:
    if len(values) != length:
        raise ValueError(f"{name} has {len(values)} entries instead of {length}")
