// The visible range of the diagram, and the conversion between pixels and microseconds on the axis.

export const GUTTER_MIN = 74;

export class View {
  constructor(end) {
    this.end = Math.max(end, 1000);
    this.width = 800;
    this.height = 400;
    this.scroll = 0;
    this.gutter = GUTTER_MIN; // width of the lane names in pixels; grows for long names if there is space
    this.fit();
  }

  get span() {
    return this.width - this.gutter - 12;
  } // in pixels
  get last() {
    return this.first + this.span * this.scale;
  } // right edge, in microseconds
  get duration() {
    return this.span * this.scale;
  } // in microseconds
  get middle() {
    return this.us(this.gutter + this.span / 2);
  }
  includes(us) {
    return us >= this.first && us <= this.last;
  }
  x(us) {
    return this.gutter + (us - this.first) / this.scale;
  }
  us(x) {
    return this.first + (x - this.gutter) * this.scale;
  }

  fit() {
    this.show(-this.end * 0.012, this.end * 1.024);
  }

  /** Show `width` microseconds from `first`. */
  show(first, width) {
    this.scale = Math.min(Math.max(width / this.span, 0.02), (this.end * 1.6) / this.span);
    this.first = first;
    this.clamp();
  }

  zoom(factor, at = this.gutter + this.span / 2) {
    const held = this.us(at);
    this.scale = Math.min(Math.max(this.scale * factor, 0.02), (this.end * 1.6) / this.span);
    this.first = held - (at - this.gutter) * this.scale;
    this.clamp();
  }

  pan(pixels) {
    this.first += pixels * this.scale;
    this.clamp();
  }

  centre(us) {
    this.first = us - (this.span * this.scale) / 2;
    this.clamp();
  }

  /** Keep part of the run in view. */
  clamp() {
    const width = this.span * this.scale;
    this.first = Math.min(Math.max(this.first, -width * 0.6), this.end - width * 0.4);
  }

  resize(width, height, gutter) {
    const shown = this.span * this.scale;
    this.gutter = gutter;
    this.width = width;
    this.height = height;
    this.scale = shown / this.span;
  }
}
