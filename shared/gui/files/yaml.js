// Writes JSON as YAML, as people write it in files, and compares two texts.

/** Words, addresses and durations. Everything else is quoted, so that no text is read as a number, a date or a boolean. */
const PLAIN = /^([A-Za-z_/]([\w./:-]*[\w./-])?|\d+(ms|[smh])|\d+(\.\d+){3})$/;
const WORDS = /^(true|false|yes|no|on|off|y|n|null)$/i;
/** Beyond so many pairs of lines a comparison would take long: both texts are shown whole. */
const MAX_PAIRS = 4_000_000;

const scalar = (value) => (typeof value === 'string' && PLAIN.test(value) && !WORDS.test(value) ? value : JSON.stringify(value));
const isEmpty = (value) => value === null || typeof value !== 'object' || Object.keys(value).length === 0;

function lines(value, indent) {
  if (Array.isArray(value)) {
    return value.flatMap((item) => {
      if (isEmpty(item)) return [`${indent}- ${scalar(item)}`];
      const [first, ...others] = lines(item, `${indent}  `);
      return [`${indent}- ${first.slice(indent.length + 2)}`, ...others];
    });
  }
  return Object.entries(value).flatMap(([key, item]) => {
    if (isEmpty(item)) return [`${indent}${scalar(key)}: ${scalar(item)}`];
    return [`${indent}${scalar(key)}:`, ...lines(item, `${indent}  `)];
  });
}

/** YAML of a JSON value. */
export const toYaml = (value) => (isEmpty(value) ? scalar(value) : lines(value, '').join('\n'));

/** Labels that the control plane adds. Below a global one, a zone takes only what says that it is the zone's own. */
const isAdded = ([label, value]) =>
  /^(kuma\.io\/(display-name|mesh|origin|env|zone)|ursa\.io\/)/.test(label) && !(label === 'kuma.io/origin' && value === 'zone');

/** A resource as its author writes it: without what the control plane adds. */
export function written(resource) {
  const { creationTime, modificationTime, deletionTime, kri, status, snis, ...rest } = resource;
  const own = Object.entries(rest.labels ?? {}).filter((label) => !isAdded(label));
  const { labels, ...others } = rest;
  return own.length ? { ...others, labels: Object.fromEntries(own) } : others;
}

/** Lines of both texts, each with the mark `-`, `+` or a space. */
export function difference(before, after) {
  const [a, b] = [before.split('\n'), after.split('\n')];
  if (a.length * b.length > MAX_PAIRS) return [...a.map((line) => `- ${line}`), ...b.map((line) => `+ ${line}`)];
  // common[i][j]: length of the longest common part of a from i and b from j.
  const common = Array.from({ length: a.length + 1 }, () => new Uint32Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const out = [];
  for (let i = 0, j = 0; i < a.length || j < b.length; ) {
    if (i < a.length && j < b.length && a[i] === b[j]) {
      out.push(`  ${a[i]}`);
      i += 1;
      j += 1;
    } else if (i < a.length && (j === b.length || common[i + 1][j] >= common[i][j + 1])) {
      out.push(`- ${a[i]}`);
      i += 1;
    } else {
      out.push(`+ ${b[j]}`);
      j += 1;
    }
  }
  return out;
}
