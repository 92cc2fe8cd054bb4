// Formats JSON values as readable YAML, and computes line diffs.

/** Matches the strings that need no quotes: words, addresses and durations. All others are quoted, so that none is parsed as a number, date or boolean. */
const PLAIN = /^([A-Za-z_/]([\w./:-]*[\w./-])?|\d+(ms|[smh])|\d+(\.\d+){3})$/;
const WORDS = /^(true|false|yes|no|on|off|y|n|null)$/i;
/** Maximum product of the two line counts for a diff. Above it, a diff would be too slow, so both texts are shown in full. */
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

/** The labels that a write computes. A test compares them with `shared/model/src/labels/table.txt`. */
const COMPUTED = /^kuma\.io\/(mesh|display-name|origin|zone|env|policy-role|proxy-type|listener-zoneingress|listener-zoneegress)$/;

/** Whether a write can leave this label out. A federated zone requires `kuma.io/origin: zone`, and only Kubernetes computes a policy's role. */
const isAdded = ([label, value]) =>
  COMPUTED.test(label) && label !== 'kuma.io/policy-role' && !(label === 'kuma.io/origin' && value === 'zone');

/** Returns a resource without the fields and labels that the control plane adds. */
export function written(resource) {
  const { creationTime, modificationTime, deletionTime, kri, status, snis, ...rest } = resource;
  const own = Object.entries(rest.labels ?? {}).filter((label) => !isAdded(label));
  const { labels, ...others } = rest;
  return own.length ? { ...others, labels: Object.fromEntries(own) } : others;
}

/** Returns a line diff of two texts. Each line starts with `-`, `+` or a space. */
export function difference(before, after) {
  const [a, b] = [before.split('\n'), after.split('\n')];
  if (a.length * b.length > MAX_PAIRS) return [...a.map((line) => `- ${line}`), ...b.map((line) => `+ ${line}`)];
  // common[i][j] is the length of the longest common subsequence of a.slice(i) and b.slice(j).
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
