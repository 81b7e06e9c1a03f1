import { ViewportPortal } from "@xyflow/react";
import { memo } from "react";
import { duration, rate } from "./format.ts";
import type { Box, Layout } from "./layout.ts";
import type { Arc, View } from "./view.ts";

/** When the map has more arcs than this, only the highlighted arcs are labelled. */
const MAX_LABELS = 30;
/** A label sits at this position along its arc, where 0 is the source and 1 is the destination. */
const LABEL_POSITION = 0.4;
/** An arc that passes over a row of cards has its control points this many pixels above the row. */
const RISE = 18;
const VERDICTS = ["allowed", "partly dropped", "dropped", "quiet"];

type Props = {
  view: View;
  placement: Layout;
  /** Holds the IDs of the selection and its neighbours, or null if nothing is selected. */
  highlightedIds: Set<string> | null;
  select: (id: string) => void;
};

/** Draws the arcs in a single SVG element behind the cards. */
export const Arcs = memo(({ view, placement, highlightedIds, select }: Props) => {
  const visibleArcs = arcsToDraw(view, placement, highlightedIds);
  return (
    <ViewportPortal>
      <svg className="arcs" aria-hidden="true">
        <defs>
          {VERDICTS.map((verdict) => (
            <marker
              key={verdict}
              id={arrowId(verdict)}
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
        {visibleArcs.map(({ arc, curve, isDimmed }) => (
          <g
            key={arc.id}
            className="arc"
            data-verdict={arc.verdict}
            data-dimmed={isDimmed || undefined}
            data-arc={arc.id}
            onClick={() => select(arc.id)}
          >
            <path
              className="line"
              d={curve.path}
              strokeWidth={width(arc)}
              markerEnd={`url(#${arrowId(arc.verdict)})`}
            />
            <path className="target" d={curve.path} />
          </g>
        ))}
        {visibleArcs.map(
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

type DrawnArc = { arc: Arc; curve: Curve; hasText: boolean; isDimmed: boolean };

function arcsToDraw({ arcs, isDense }: View, placement: Layout, highlightedIds: Set<string> | null): DrawnArc[] {
  // Arcs with traffic are drawn last, so that idle arcs do not cover them.
  const isActive = (arc: Arc) => Number(arc.verdict !== "quiet");
  const sortedArcs = [...arcs.values()].sort((a, b) => isActive(a) - isActive(b));

  return sortedArcs.flatMap((arc) => {
    const source = placement.cards.get(arc.source);
    const destination = placement.cards.get(arc.destination);
    const isRelated = highlightedIds?.has(arc.id) ?? false;
    if (!source || !destination || (isDense && !isRelated)) return [];

    const hasText = isRelated || (arcs.size <= MAX_LABELS && !highlightedIds);
    return [{ arc, curve: curve(source, destination), hasText, isDimmed: highlightedIds !== null && !isRelated }];
  });
}

const arrowId = (verdict: string) => `arrow-${verdict.replaceAll(" ", "-")}`;
const width = ({ totals }: Arc) => Math.min(1.5 + Math.log10(1 + totals.rate), 5);

type Curve = { path: string; x: number; y: number; isSteep: boolean };

/**
 * Returns the SVG path between two cards and the position of its label. The label is closer to the source, so that the
 * labels of opposite arcs do not overlap.
 */
function curve(source: Box, destination: Box): Curve {
  // A straight line would be hidden behind the cards between the source and the destination.
  const skipsCards = source.y === destination.y && Math.abs(destination.x - source.x) > 2 * source.width;
  const points = skipsCards ? overTheRow(source, destination) : sideToSide(source, destination);
  const [start, , , end] = points;
  const [startCoordinates, ...curveCoordinates] = points.map(({ x, y }) => `${x} ${y}`);

  // The label must lie on the arc, so evaluate the cubic Bézier curve at `LABEL_POSITION`.
  const t = LABEL_POSITION;
  const u = 1 - LABEL_POSITION;
  const weights = [u * u * u, 3 * u * u * t, 3 * u * t * t, t * t * t];
  const labelCoordinate = (axis: "x" | "y") =>
    points.reduce((sum, point, index) => sum + point[axis] * (weights[index] ?? 0), 0);

  return {
    path: `M${startCoordinates}C${curveCoordinates.join(" ")}`,
    x: labelCoordinate("x"),
    y: labelCoordinate("y"),
    isSteep: Math.abs(end.y - start.y) > source.height,
  };
}

type Point = { x: number; y: number };
type ControlPoints = [Point, Point, Point, Point];

/**
 * Returns the control points of an arc between the facing sides of two cards. If the cards are in the same column, the
 * arc connects their right sides.
 */
function sideToSide(source: Box, destination: Box): ControlPoints {
  const sourceSide = destination.x < source.x ? -1 : 1;
  const destinationSide = destination.x > source.x ? -1 : 1;
  const start = side(source, sourceSide);
  const end = side(destination, destinationSide);
  const distance = Math.abs(end.x - start.x);
  const bend = distance > 0 ? Math.max(distance / 2, 30) : Math.min(30 + Math.abs(end.y - start.y) / 5, 130);

  return [start, { x: start.x + sourceSide * bend, y: start.y }, { x: end.x + destinationSide * bend, y: end.y }, end];
}

/** Returns the control points of an arc that joins the top edges of two cards through the gap above their row. */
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
