// This module formats numbers for display. It has no side effects.

/** Formats a number with about three significant digits, such as 0.25, 12.4 or 1.2k. */
export function compact(number: number): string {
  if (number >= 999_500) return `${digits(number / 1_000_000)}M`;
  if (number >= 999.5) return `${digits(number / 1000)}k`;
  return digits(number);
}

function digits(number: number): string {
  if (number >= 99.95 || number === 0) return number.toFixed(0);
  if (number >= 9.995) return number.toFixed(1).replace(/\.0$/, "");
  return number >= 0.01 ? number.toFixed(2).replace(/\.?0+$/, "") : "<0.01";
}

export const rate = (perSecond: number): string => `${compact(perSecond)}/s`;

export function duration(micros: number): string {
  if (micros <= 0) return "–";
  if (micros < 1000) return `${micros.toFixed(0)} µs`;
  return micros < 999_500 ? `${digits(micros / 1000)} ms` : `${digits(micros / 1_000_000)} s`;
}

export const plural = (count: number, noun: string): string =>
  `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
