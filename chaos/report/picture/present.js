// An assertion for values whose types allow more than the code does.

/**
 * Return a value that must exist, such as an element of the page's template, or the last item of a list that has some.
 * @template T
 * @param {T} value
 * @returns {NonNullable<T>}
 * @throws {TypeError} If the value is null or undefined, which is a bug in the caller.
 */
export function present(value) {
  if (value === null || value === undefined) throw new TypeError(`expected a value, but got ${value}`);
  return value;
}
