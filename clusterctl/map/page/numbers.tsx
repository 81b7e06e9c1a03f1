import { duration, rate } from "./format.ts";
import type { Link, Totals } from "./mesh.ts";

export function Numbers({ totals: { rate: connections, p50, p99, dropRate } }: { totals: Totals }) {
  return (
    <dl className="numbers">
      <div>
        <dt>Connections</dt>
        <dd>{rate(connections)}</dd>
      </div>
      <div>
        <dt>Latency p50</dt>
        <dd>{duration(p50)}</dd>
      </div>
      <div>
        <dt>p99</dt>
        <dd>{duration(p99)}</dd>
      </div>
      <div className={dropRate > 0 ? "bad" : ""}>
        <dt>Dropped packets</dt>
        <dd>{dropRate > 0 ? `✕ ${rate(dropRate)}` : "none"}</dd>
      </div>
    </dl>
  );
}

const WIDTH = 320;
const HEIGHT = 44;

/**
 * Plots the connections per second over the last few minutes. The chart has its full size from the first sample, so
 * that the content below does not shift.
 */
export function Chart({ links }: { links: Link[] }) {
  const length = Math.max(0, ...links.map((link) => link.rates.length));
  if (length === 0) return null;

  const totalRates = Array.from({ length }, (_, index) =>
    links.reduce((sum, { rates }) => sum + (rates[index - length + rates.length] ?? 0), 0),
  );

  // A line needs two points, so a single sample is repeated.
  if (length === 1) totalRates.push(...totalRates);

  const peakRate = Math.max(...totalRates, 1e-9);
  const points = totalRates.map((sum, index) => {
    const x = (index / (totalRates.length - 1)) * WIDTH;
    return `${x.toFixed(1)},${(HEIGHT - 1 - (sum / peakRate) * (HEIGHT - 4)).toFixed(1)}`;
  });

  return (
    <figure className="chart">
      <svg
        viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
        preserveAspectRatio="none"
        role="img"
        aria-label={`Up to ${rate(peakRate)}`}
      >
        <polygon points={`0,${HEIGHT} ${points.join(" ")} ${WIDTH},${HEIGHT}`} />
        <polyline points={points.join(" ")} />
      </svg>
      <figcaption className="muted">Connections, at most {rate(peakRate)}</figcaption>
    </figure>
  );
}
