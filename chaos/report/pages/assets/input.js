// Translate pointer, wheel, touch and keyboard input into actions.

import { present } from '../../picture/present.js';
import { shortcutsOf } from './controls.js';
import { $ } from './dom.js';
import { showTooltip } from './status.js';

/** @import { Timeline } from './timeline.js' */

/** @param {Timeline} timeline */
export function listen(timeline) {
  const { view, signal } = timeline;
  const [chart, overview] = [$('chart'), $('overview')];
  const shortcuts = shortcutsOf(timeline);

  /**
   * @template {keyof GlobalEventHandlersEventMap} Type
   * @param {GlobalEventHandlers} target
   * @param {Type} type
   * @param {(event: GlobalEventHandlersEventMap[Type]) => void} handle
   */
  const on = (target, type, handle) => target.addEventListener(type, handle, { signal, passive: false });
  /** @type {Map<number, PointerEvent>} */
  const fingers = new Map();
  /** @type {{ x: number, y: number, moved: boolean } | null} */
  let drag = null;

  on(chart, 'wheel', (wheel) => {
    if (!wheel.ctrlKey && $('timeline').getBoundingClientRect().top > 24) return; // still scrolling down the report
    wheel.preventDefault();
    const lines = wheel.deltaMode === 1 ? 16 : wheel.deltaMode === 2 ? 400 : 1;
    if (wheel.shiftKey || Math.abs(wheel.deltaX) > Math.abs(wheel.deltaY)) {
      view.pan((wheel.deltaX || wheel.deltaY) * lines);
    } else if (wheel.altKey) view.scroll += wheel.deltaY * lines;
    else {view.zoom(
        Math.exp(Math.max(-240, Math.min(240, wheel.deltaY * lines)) / 320),
        Math.max(wheel.offsetX, view.gutter),
      );}
    timeline.moved();
  });

  on(chart, 'pointerdown', (pointer) => {
    if (pointer.button) return;
    chart.setPointerCapture(pointer.pointerId);
    fingers.set(pointer.pointerId, pointer);
    drag = { x: pointer.offsetX, y: pointer.offsetY, moved: fingers.size > 1 };
  });

  on(chart, 'pointermove', (pointer) => {
    if (!drag) {
      showTooltip(timeline, pointer.offsetX, pointer.offsetY);
      return;
    }
    const before = fingers.get(pointer.pointerId);
    if (!before) return;
    if (fingers.size === 2) pinch(pointer, before);
    else if (drag.moved || Math.hypot(pointer.offsetX - drag.x, pointer.offsetY - drag.y) > 4) {
      if (!drag.moved) chart.classList.add('dragging');
      drag.moved = true;
      view.pan(before.offsetX - pointer.offsetX);
      view.scroll += before.offsetY - pointer.offsetY;
      timeline.moved();
    }
    fingers.set(pointer.pointerId, pointer);
  });

  /**
   * @param {PointerEvent} pointer
   * @param {PointerEvent} before
   */
  function pinch(pointer, before) {
    const other = present([...fingers.values()].find((each) => each.pointerId !== pointer.pointerId));
    const [was, is] = [before, pointer].map((each) => Math.max(20, Math.abs(each.offsetX - other.offsetX)));
    view.zoom(was / is, (pointer.offsetX + other.offsetX) / 2);
    timeline.moved();
  }

  /** @param {PointerEvent} pointer */
  const release = (pointer) => {
    fingers.delete(pointer.pointerId);
    if (drag && !drag.moved && pointer.type === 'pointerup') timeline.selection.click(pointer.offsetX, pointer.offsetY);
    if (!fingers.size) {
      drag = null;
      chart.classList.remove('dragging');
    }
  };
  on(chart, 'pointerup', release);
  on(chart, 'pointercancel', release);
  on(chart, 'pointerleave', () => showTooltip(timeline, -1, -1));

  let seeking = false;
  /** @param {PointerEvent} pointer */
  const seek = (pointer) => {
    view.centre(timeline.overview.us(pointer.offsetX));
    timeline.moved();
  };
  on(overview, 'pointerdown', (pointer) => {
    seeking = true;
    overview.setPointerCapture(pointer.pointerId);
    seek(pointer);
  });
  on(overview, 'pointermove', (pointer) => {
    if (seeking) seek(pointer);
  });
  on(overview, 'pointerup', () => {
    seeking = false;
  });
  on(overview, 'pointercancel', () => {
    seeking = false;
  });

  on(document, 'keydown', (key) => {
    if (key.ctrlKey || key.metaKey || key.altKey) return;
    const { target } = key;
    const typing = target instanceof HTMLInputElement && target.type === 'search';
    if (typing) {
      if (key.key === 'Escape') chart.focus();
      return;
    }
    if (target instanceof Element && $('playback').contains(target)) {
      // A button or a menu has its own use for some keys.
      const isTaken = target.tagName === 'SELECT' ||
        (key.key === ' ' && target.matches('button, [role=button]'));
      if (isTaken) return;
      if (timeline.playback.shortcuts[key.key]) {
        key.preventDefault();
        timeline.playback.shortcuts[key.key]();
        return;
      }
    }
    if (key.key === 'g') {
      timeline.playback.open(target === chart ? timeline.state.cursor : undefined);
      return;
    }
    if (
      target !== chart &&
      ['ArrowUp', 'ArrowDown', 'ArrowLeft', 'ArrowRight', 'Home', 'End', 'Enter', ' '].includes(key.key)
    ) return;
    if (!shortcuts[key.key]) return;
    key.preventDefault();
    if (key.key !== 'r') $('timeline').scrollIntoView();
    shortcuts[key.key](key.shiftKey);
    timeline.moved();
  });
}
