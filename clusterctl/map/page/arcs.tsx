import { ViewportPortal } from "@xyflow/react";
import { memo } from "react";
import { duration, rate } from "./format.ts";
import type { Box, Layout } from "./layout.ts";
import type { Arc, View } from "./view.ts";

/** With more arcs, only those of the selected card have a text. */
const MAX_LABELS = 30;
/** Part of an arc before its text. */
const LABEL_AT = 0.4;
/** Height of the control points above a row, in pixels. */
const RISE = 18;
const VERDICTS = ["allowed", "partly dropped", "dropped", "quiet"];

type Props = {
  view: View;
  placed: Layout;
  /** The selection with its neighbours, or null without a selection. */
  highlighted: Set<string> | null;
  select: (id: string) => void;
};

/** The arcs between all cards, in one drawing behind them. */
export const Arcs = memo(({ view, placed, highlighted, select }: Props) => {
  const shown = drawn(view, placed, highlighted);
  return (
    <ViewportPortal>
      <svg className="arcs" aria-hidden="true">
        <defs>
          {VERDICTS.map((verdict) => (
            <marker
              key={verdict}
              id={arrow(verdict)}
              viewBox="0 0 10 10"
              refX="9"
              refY="5"
              markerWidth="9"
              markerHeight="9"
              markerUnits="userSpaceOnUse"
              orient="auto"
            >
              <path className="arrow" data-verdict={verdict} d="M0 0.5 10 5 0 9.5z" />
            </marker>
          ))}
        </defs>
        {shown.map(({ arc, curve, isDimmed }) => (
          <g
            key={arc.id}
            className="arc"
            data-verdict={arc.verdict}
            data-dimmed={isDimmed || undefined}
            data-arc={arc.id}
            onClick={() => select(arc.id)}
          >
            <path className="line" d={curve.path} strokeWidth={width(arc)} markerEnd={`url(#${arrow(arc.verdict)})`} />
            <path className="target" d={curve.path} />
          </g>
        ))}
        {shown.map(
          ({ arc, curve, hasText }) =>
            hasText && (
              <text key={arc.id} x={curve.x} y={curve.y} dy={curve.isSteep ? 4 : -7}>
                {text(arc)}
              </text>
            ),
        )}
      </svg>
    </ViewportPortal>
  );
});

type Drawn = { arc: Arc; curve: Curve; hasText: boolean; isDimmed: boolean };

function drawn({ arcs, isDense }: View, placed: Layout, highlighted: Set<string> | null): Drawn[] {
  // Those with traffic are drawn last, above the others.
  const isActive = (arc: Arc) => Number(arc.verdict !== "quiet");
  const sorted = [...arcs.values()].sort((a, b) => isActive(a) - isActive(b));
  return sorted.flatMap((arc) => {
    const [source, destination] = [placed.cards.get(arc.source), placed.cards.get(arc.destination)];
    const isRelated = highlighted?.has(arc.id) ?? false;
    if (!source || !destination || (isDense && !isRelated)) return [];
    const hasText = isRelated || (arcs.size <= MAX_LABELS && !highlighted);
    return [{ arc, curve: curve(source, destination), hasText, isDimmed: highlighted !== null && !isRelated }];
  });
}

const arrow = (verdict: string) => `arrow-${verdict.replaceAll(" ", "-")}`;
const width = ({ totals }: Arc) => Math.min(1.5 + Math.log10(1 + totals.rate), 5);

type Curve = { path: string; x: number; y: number; isSteep: boolean };

/** A curve, and the place of its text: closer to the source, so that the texts of both directions do not meet. */
function curve(source: Box, destination: Box): Curve {
  // A straight line would be hidden behind the cards between both.
  const skipsCards = source.y === destination.y && Math.abs(destination.x - source.x) > 2 * source.width;
  const points = skipsCards ? overTheRow(source, destination) : sideToSide(source, destination);
  const [start, , , end] = points;
  const [from, ...others] = points.map(({ x, y }) => `${x} ${y}`);
  // A cubic Bézier curve at LABEL_AT.
  const [t, u] = [LABEL_AT, 1 - LABEL_AT];
  const weights = [u * u * u, 3 * u * u * t, 3 * u * t * t, t * t * t];
  const at = (axis: "x" | "y") => points.reduce((sum, point, index) => sum + point[axis] * (weights[index] ?? 0), 0);
  return {
    path: `M${from}C${others.join(" ")}`,
    x: at("x"),
    y: at("y"),
    isSteep: Math.abs(end.y - start.y) > source.height,
  };
}

type Point = { x: number; y: number };
type ControlPoints = [Point, Point, Point, Point];

/** An arc leaves to the right and arrives from the left. Within a column it returns on the right, and it can lead back. */
function sideToSide(source: Box, destination: Box): ControlPoints {
  const [leaves, arrives] = [destination.x < source.x ? -1 : 1, destination.x > source.x ? -1 : 1];
  const [start, end] = [side(source, leaves), side(destination, arrives)];
  const distance = Math.abs(end.x - start.x);
  const bend = distance > 0 ? Math.max(distance / 2, 30) : Math.min(30 + Math.abs(end.y - start.y) / 5, 130);
  return [start, { x: start.x + leaves * bend, y: start.y }, { x: end.x + arrives * bend, y: end.y }, end];
}

/** An arc from top to top, through the gap between two rows. */
function overTheRow(source: Box, destination: Box): ControlPoints {
  const top = ({ x, y, width }: Box, rise: number) => ({ x: x + width / 2, y: y - rise });
  return [top(source, 0), top(source, RISE), top(destination, RISE), top(destination, 0)];
}

const side = ({ x, y, width, height }: Box, direction: number) => ({
  x: direction < 0 ? x : x + width,
  y: y + height / 2,
});

function text({ totals }: Arc): string {
  const parts = [
    totals.dropRate > 0 ? `✕ ${rate(totals.dropRate)}` : "",
    totals.rate > 0 ? rate(totals.rate) : "",
    totals.p50 > 0 ? duration(totals.p50) : "",
  ];
  return parts.filter(Boolean).join(" · ");
}
