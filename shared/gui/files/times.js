// Writes times in the browser's time zone, with a 24-hour clock.

const CLOCK = { hour: '2-digit', minute: '2-digit', second: '2-digit', hourCycle: 'h23' };

/** Formats a time of day: "14:02:31". */
export const clock = (time) => new Date(time).toLocaleTimeString([], CLOCK);

/** Formats a date and a time of day. */
export const dateAndClock = (time) => new Date(time).toLocaleString([], { year: 'numeric', month: 'short', day: 'numeric', ...CLOCK });

/** Formats a time. The date appears only if it is not today. */
export const moment = (time) => (new Date(time).toDateString() === new Date().toDateString() ? clock(time) : dateAndClock(time));
