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

const [WIDTH, HEIGHT] = [320, 44];

/** Connections per second over the last minutes. It has its size from the start, so that nothing below it moves. */
export function Chart({ links }: { links: Link[] }) {
  const length = Math.max(0, ...links.map((link) => link.rates.length));
  if (length === 0) return null;
  const sums = Array.from({ length }, (_, index) =>
    links.reduce((sum, { rates }) => sum + (rates[index - length + rates.length] ?? 0), 0),
  );
  // A line needs two points.
  if (length === 1) sums.push(...sums);
  const highest = Math.max(...sums, 1e-9);
  const points = sums.map((sum, index) => {
    const x = (index / (sums.length - 1)) * WIDTH;
    return `${x.toFixed(1)},${(HEIGHT - 1 - (sum / highest) * (HEIGHT - 4)).toFixed(1)}`;
  });
  return (
    <figure className="chart">
      <svg
        viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
        preserveAspectRatio="none"
        role="img"
        aria-label={`Up to ${rate(highest)}`}
      >
        <polygon points={`0,${HEIGHT} ${points.join(" ")} ${WIDTH},${HEIGHT}`} />
        <polyline points={points.join(" ")} />
      </svg>
      <figcaption className="muted">Connections, at most {rate(highest)}</figcaption>
    </figure>
  );
}
