// Decode the lists of values that chaos/report/pages/columns.py encodes.

/**
 * Return running sums, which undoes delta encoding.
 * @param {number[]} list
 */
export function sums(list) {
  const found = new Float64Array(list.length);
  let total = 0;
  for (let i = 0; i < list.length; i++) found[i] = total += list[i];
  return found;
}

/**
 * Return a function that gives the value in a row of an encoded column.
 * @param {Report.Column} raw
 * @returns {(row: number) => unknown}
 */
export function readColumn(raw) {
  const { d: deltas, v: distinct, c: codes = [], r: plain = [] } = raw;
  if (deltas) {
    const values = sums(deltas);
    return (row) => values[row];
  }
  return distinct ? (row) => distinct[codes[row]] : (row) => plain[row];
}
