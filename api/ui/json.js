// Processes JSON as text, so that documents appear as their authors wrote them. `JSON.parse` could round numbers,
// reorder keys and drop duplicate keys.

const TOKEN = /"(?:[^"\\]|\\.)*"|[[\]{},:]|[^\s"[\]{},:]+/g;

const begins = (token) => token === '{' || token === '[';
const ends = (token) => token === '}' || token === ']';

/** Pretty-prints JSON source, changing only whitespace. */
export function indent(json) {
  let text = '';
  let line = '\n';
  let before = '';
  for (const [token] of json.matchAll(TOKEN)) {
    if (ends(token)) line = line.slice(0, -2);
    if (before === ',' || begins(before) !== ends(token)) text += line;
    if (before === ':') text += ' ';
    text += token;
    if (begins(token)) line += '  ';
    before = token;
  }
  return text;
}

/** Splits the JSON source of an object or array into the sources of its members. */
export function members(json) {
  const sources = [];
  let depth = 0;
  let begin = 1;
  for (const { 0: token, index } of json.matchAll(TOKEN)) {
    if (begins(token)) depth += 1;
    if (ends(token)) depth -= 1;
    if (depth > 0 && (depth > 1 || token !== ',')) continue;
    if (index > begin) sources.push(json.slice(begin, index));
    begin = index + 1;
  }
  return sources;
}

/** Returns the JSON source of the value of `key` in an object. */
export function member(json, key) {
  const prefix = `"${key}":`;
  return members(json).find((text) => text.startsWith(prefix)).slice(prefix.length);
}

/** Maximum number of cells in the longest-common-subsequence table that `compare` uses to find a minimal diff. For
 *  larger inputs the table is skipped, and the diff may not be minimal. */
const TABLE_MAX = 4_000_000;

const linesOf = (text) => (text === '' ? [] : text.split('\n'));

/** Computes a line-by-line diff of two strings. Returns a list of `[sign, line]`, where `sign` is `-`, `+` or a
 *  space. */
export function compare(older, newer) {
  const [all, others] = [linesOf(older), linesOf(newer)];
  let begin = 0;
  while (begin < all.length && all[begin] === others[begin]) begin += 1;
  let end = 0;
  while (end < Math.min(all.length, others.length) - begin && all.at(-1 - end) === others.at(-1 - end)) end += 1;
  const before = all.slice(begin, all.length - end);
  const after = others.slice(begin, others.length - end);
  // `common[i * width + j]` is the length of the longest common subsequence of `before.slice(i)` and `after.slice(j)`.
  const width = after.length + 1;
  const size = (before.length + 1) * width;
  const common = new Uint32Array(size > TABLE_MAX ? 0 : size);
  for (let at = common.length - width - 1; at >= 0; at -= 1) {
    const isSame = before[Math.floor(at / width)] === after[at % width];
    common[at] = isSame ? common[at + width + 1] + 1 : Math.max(common[at + width], at % width < after.length ? common[at + 1] : 0);
  }
  const changes = [];
  for (let row = 0, column = 0; row < before.length || column < after.length;) {
    const at = row * width + column;
    if (row < before.length && before[row] === after[column]) {
      changes.push([' ', before[row]]);
      row += 1;
      column += 1;
    } else if (column === after.length || (row < before.length && common[at + width] >= common[at + 1])) {
      changes.push(['-', before[row]]);
      row += 1;
    } else {
      changes.push(['+', after[column]]);
      column += 1;
    }
  }
  const unchanged = (lines) => lines.map((line) => [' ', line]);
  return [...unchanged(all.slice(0, begin)), ...changes, ...unchanged(all.slice(all.length - end))];
}
