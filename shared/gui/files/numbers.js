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
/** Writes a number with its noun: "1 service", "2 services". */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;
export const rate = (value) => (value === undefined ? '–' : short(value));
/** `value`: between 0 and 1. */
export const share = (value) => `${short((value ?? 0) * 100)} %`;
/** Envoy counts whole milliseconds. */
export const milliseconds = (value) => (value === undefined ? '–' : value < 1 ? '<1' : whole.format(value));

/** From this share on, failed or refused calls are marked. */
export const MANY = 0.05;
/** Below so many calls, a share of failed ones says little. */
const FEW = 20;

/** Whether many of the calls in these figures were refused. */
export const isRefusing = ({ calls, refusedShare }) => calls >= FEW && refusedShare >= MANY;

/** Whether many of the calls in these figures failed. */
export const isFailing = ({ calls, failedShare }) => calls >= FEW && failedShare >= MANY;

/** Says how the bad calls in these figures ended: "120 got status 500, 3 timed out". */
export const reasons = (figures) => (figures.reasons ?? []).map(({ calls, text }) => `${count(calls)} ${text}`).join(', ');
