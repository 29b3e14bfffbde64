// Decode the lists of values that chaos/report/pages/columns.py encodes.

/** Return running sums, which undoes delta encoding. */
export function sums(list) {
  const found = new Float64Array(list.length);
  let total = 0;
  for (let i = 0; i < list.length; i++) found[i] = total += list[i];
  return found;
}

/** Return a function that gives the value in a row of an encoded column. */
export function readColumn(raw) {
  if (raw.d) {
    const values = sums(raw.d);
    return (row) => values[row];
  }
  return raw.v ? (row) => raw.v[raw.c[row]] : (row) => raw.r[row];
}
