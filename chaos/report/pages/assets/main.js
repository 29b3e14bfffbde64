// Entry point: decode the data in the page, and show its timeline.

import { Run, unpack } from './data.js';
import { $ } from './dom.js';
import { Timeline } from './timeline.js';

async function open() {
  let runs;
  try {
    runs = (await unpack($('data').textContent)).map((raw) => new Run(raw));
  } catch (error) {
    const reason = error instanceof Error ? error.message : error;
    $('status').textContent = `This page's data cannot be read: ${reason}. It needs a browser from 2024 or later.`;
    throw error;
  }
  // The run of a system under test has two timelines on one axis: the system's, and then Skerry's own.
  $('host-switch').hidden = runs.length < 2;
  new Timeline(runs, runs[0]).address.load();
  document.documentElement.dataset.ready = 'yes';
}

open();
