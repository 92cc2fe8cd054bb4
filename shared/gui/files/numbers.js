// Writes numbers about calls for people.

const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat('en', { minimumFractionDigits: 1, maximumFractionDigits: 1 });

/** Few digits, and never a 0 for what is more than nothing. */
function short(value) {
  if (!value) return '0';
  if (value < 0.1) return '<0.1';
  return value < 9.95 ? tenths.format(value) : whole.format(value);
}

export const count = (value) => whole.format(value ?? 0);
export const rate = (value) => (value === undefined ? '–' : short(value));
/** `value`: between 0 and 1. */
export const share = (value) => `${short((value ?? 0) * 100)} %`;
/** Envoy counts whole milliseconds. */
export const milliseconds = (value) => (value === undefined ? '–' : value < 1 ? '<1' : whole.format(value));

/** From this share on, failed calls are marked. */
export const MANY = 0.05;
/** Below so many calls, a share of failed ones says little. */
const FEW = 20;

export const isFailing = ({ calls, failedShare }) => calls >= FEW && failedShare >= MANY;

const CAUSES = [
  ['timeouts', 'timeouts'],
  ['connectFailures', 'failed connections'],
  ['noEndpoint', 'calls without a healthy endpoint'],
  ['overflows', 'calls over a limit of connections or requests'],
  ['resets', 'resets'],
];

/** Why calls failed, the most frequent first: "640 timeouts, 12 resets". */
export const reasons = (causes = {}) => CAUSES.filter(([field]) => causes[field])
  .sort(([a], [b]) => causes[b] - causes[a])
  .map(([field, text]) => `${count(causes[field])} ${text}`)
  .join(', ');
