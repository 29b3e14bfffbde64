"""Train the LSTM forecaster with PyTorch. The cluster runs it without: see `scheduler.usage.lstm`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import torch

from scheduler.model.features.learning import Layer, LstmModel
from scheduler.usage.forecast import floor_of
from scheduler.usage.lstm import changes_ahead, windows

WINDOW: Final = 12
HIDDEN: Final = 16
_BATCH: Final = 128
_CHECK_EVERY: Final = 50


def layer_of(weights: torch.Tensor, bias: torch.Tensor) -> Layer:
    """Convert tensors to plain arrays with six decimals."""
    rows = [tuple(round(value, 6) for value in row) for row in (bias.tolist(), *weights.tolist())]
    return Layer(weights=tuple(rows[1:]), bias=rows[0])


def train_lstm(
    load: Sequence[float], step_seconds: int, periods: Sequence[int], horizon: int, updates: int, seed: int = 0
) -> LstmModel:
    """Train on a load with one value per step. Keep the weights that do best on its last 15 %, which is not fitted.

    Args:
        load: Oldest first. It must cover every period twice, and have at least 100 values.
        step_seconds: The length of a step.
        periods: The seasons in steps, none shorter than `horizon`.
        horizon: How many steps ahead to forecast.
        updates: The number of gradient steps.
        seed: For the initial weights and the batches.
    """
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    values = np.array(load, dtype=np.float64)
    logs = np.log(values + floor_of(values))
    scale = max(1e-3, float(np.diff(logs).std()))
    times = np.arange(max(periods), len(logs) - horizon)
    seen = windows(logs, periods, horizon, WINDOW)[times]
    inputs = torch.tensor(seen / scale, dtype=torch.float32)
    changes = logs[times[:, None] + np.arange(1, horizon + 1)] - logs[times, None]
    targets = torch.tensor(changes / scale, dtype=torch.float32)
    split = int(0.85 * len(times))

    lstm, head = torch.nn.LSTM(inputs.shape[2], HIDDEN, batch_first=True), torch.nn.Linear(HIDDEN, horizon)
    optimiser = torch.optim.AdamW([*lstm.parameters(), *head.parameters()], lr=0.01)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimiser, updates)
    candidates = []
    for update in range(1, updates + 1):
        batch = torch.randint(split, (_BATCH,))
        loss = torch.nn.functional.smooth_l1_loss(head(lstm(inputs[batch])[0][:, -1]), targets[batch], beta=0.1)
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()
        schedule.step()
        if update % _CHECK_EVERY == 0 or update == updates:
            gates = layer_of(torch.hstack([lstm.weight_ih_l0, lstm.weight_hh_l0]), lstm.bias_ih_l0 + lstm.bias_hh_l0)
            model = LstmModel(
                step_seconds=step_seconds,
                periods=tuple(periods),
                window=WINDOW,
                scale=scale,
                gates=gates,
                head=layer_of(head.weight, head.bias),
            )
            candidates.append((float(np.abs(changes_ahead(model, seen[split:]) - changes[split:]).mean()), model))
    return min(candidates, key=lambda candidate: candidate[0])[1]
