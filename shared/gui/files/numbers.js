// Formats traffic statistics for display.

const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat('en', { minimumFractionDigits: 1, maximumFractionDigits: 1 });

/** Formats a number with few digits. A small positive value becomes "<0.1", never "0". */
function short(value) {
  if (!value) return '0';
  if (value < 0.1) return '<0.1';
  return value < 9.95 ? tenths.format(value) : whole.format(value);
}

export const count = (value) => whole.format(value ?? 0);
/** Writes a number with its noun: "1 service", "2 services". */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;
export const rate = (value) => (value === undefined ? '–' : short(value));
/** Formats a fraction between 0 and 1 as a percentage. */
export const share = (value) => `${short((value ?? 0) * 100)} %`;
/** Formats a latency. It has no decimals, because Envoy measures whole milliseconds. */
export const milliseconds = (value) => (value === undefined ? '–' : value < 1 ? '<1' : whole.format(value));

/** Minimum share at which failed or refused calls are highlighted. */
export const MANY = 0.05;
/** Minimum number of calls for the share of failed or refused calls to be meaningful. */
const FEW = 20;

/** Whether many of the calls in these figures were refused. */
export const isRefusing = ({ calls, refusedShare }) => calls >= FEW && refusedShare >= MANY;

/** Whether many of the calls in these figures failed. */
export const isFailing = ({ calls, failedShare }) => calls >= FEW && failedShare >= MANY;

/** Says how the bad calls in these figures ended: "120 got status 500, 3 timed out". */
export const reasons = (figures) => (figures.reasons ?? []).map(({ calls, text }) => `${count(calls)} ${text}`).join(', ');
