// This module positions the cards. Each cluster has a horizontal lane, and callers are placed to the left of the
// workloads they call. A card's rank is its depth in the call graph. The module has no side effects.
import { Graph, layout as dagre } from "@dagrejs/dagre";

export const CARD = { width: 196, height: 62 };
const STEP = { x: CARD.width + 22, y: CARD.height + 18 };
/** These gaps, in pixels, separate adjacent ranks, adjacent lanes, and connected cards from idle cards. */
const GAP = { rank: 92, lane: 26, idle: 16 };
const PADDING = { x: 24, top: 48, bottom: 22 };
/**
 * The layout aims for these width-to-height ratios: `lane` for the connected cards of a lane, `idle` for all
 * unconnected cards, and `ranks` for the number of ranks relative to the number of cards per rank.
 */
const ASPECT = { lane: 2.4, idle: 1.45, ranks: 1.3 };
const MIN_RANKS = 6;
/** A row of idle cards holds at least this many cards before it wraps. */
const MIN_COLUMNS = 4;

export type Box = { x: number; y: number; width: number; height: number };
export type Layout = { cards: Map<string, Box>; lanes: Map<string, Box> };

type Place = { id: string; cluster: string };
type Connection = { source: string; destination: string };

/** Holds the card IDs of one cluster. Each rank consists of one or more columns of cards. */
type Lane = { name: string; ranks: Map<number, string[][]>; idle: string[] };

export function layout(cards: Place[], arcs: Connection[]): Layout {
  const cardRanks = rank(arcs);
  const clusters = new Map<string, string[]>();
  for (const { id, cluster } of cards) clusters.set(cluster, [...(clusters.get(cluster) ?? []), id]);

  // Endpoints outside the mesh have an empty cluster name, so their lane sorts first.
  const names = [...clusters.keys()].sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
  const lanes = names.map((name) => lane(name, clusters.get(name) ?? [], cardRanks));
  const { starts, width } = columns(lanes);

  const placement: Layout = { cards: new Map(), lanes: new Map() };
  const place = (id: string, x: number, y: number) => placement.cards.set(id, { x, y, ...CARD });
  let top = 0;

  for (const { name, ranks, idle } of lanes) {
    const rowCount = Math.max(0, ...[...ranks.values()].flat().map((column) => column.length));
    for (const [rank, parts] of ranks) {
      parts.forEach((column, part) => {
        const centringOffset = parts.length > 1 ? 0 : ((rowCount - column.length) * STEP.y) / 2;
        const y = top + PADDING.top + centringOffset;
        column.forEach((id, row) => place(id, (starts[rank] ?? 0) + part * STEP.x, y + row * STEP.y));
      });
    }

    const cardsPerRow = Math.max(1, Math.floor((width - 2 * PADDING.x + STEP.x - CARD.width) / STEP.x));
    const idleTop = top + PADDING.top + rowCount * STEP.y + (rowCount > 0 && idle.length > 0 ? GAP.idle : 0);
    idle.forEach((id, index) =>
      place(id, PADDING.x + (index % cardsPerRow) * STEP.x, idleTop + Math.floor(index / cardsPerRow) * STEP.y),
    );

    const height =
      idleTop - top + Math.ceil(idle.length / cardsPerRow) * STEP.y - (STEP.y - CARD.height) + PADDING.bottom;
    placement.lanes.set(name, { x: 0, y: top, width, height });
    top += height + GAP.lane;
  }

  return placement;
}

type CardRanks = Map<string, { rank: number; order: number }>;

/** Returns the rank of each connected card, and the card's vertical order within that rank. */
function rank(arcs: Connection[]): CardRanks {
  if (arcs.length === 0) return new Map();

  const graph = new Graph();
  graph.setGraph({ rankdir: "LR", ranksep: 100, nodesep: 20, ranker: "tight-tree" });
  graph.setDefaultEdgeLabel(() => ({}));

  for (const { source, destination } of arcs) {
    for (const id of [source, destination]) if (!graph.hasNode(id)) graph.setNode(id, { ...CARD });
    graph.setEdge(source, destination);
  }

  dagre(graph);

  const places = graph.nodes().map((id) => ({ id, x: graph.node(id).x ?? 0, order: graph.node(id).y ?? 0 }));
  const rankPositions = [...new Set(places.map((place) => place.x))].sort((a, b) => a - b);

  // A long call chain would make the map too wide, so adjacent ranks are merged when there are too many.
  const maxRanks = Math.max(MIN_RANKS, Math.ceil(Math.sqrt(places.length * ASPECT.ranks)));
  const ranks = new Map(
    rankPositions.map((x, rank) => [
      x,
      Math.floor((rank * Math.min(maxRanks, rankPositions.length)) / rankPositions.length),
    ]),
  );
  return new Map(places.map(({ id, x, order }) => [id, { rank: ranks.get(x) ?? 0, order }]));
}

function lane(name: string, ids: string[], cardRanks: CardRanks): Lane {
  const connectedIds = ids.filter((id) => cardRanks.has(id));
  const ranks = new Map<number, string[]>();
  for (const id of connectedIds) {
    const { rank = 0 } = cardRanks.get(id) ?? {};
    ranks.set(rank, [...(ranks.get(rank) ?? []), id]);
  }

  const rowCount = Math.max(4, Math.ceil(Math.sqrt((connectedIds.length * STEP.x * STEP.y) / ASPECT.lane) / STEP.y));
  const order = (id: string) => cardRanks.get(id)?.order ?? 0;
  const columnsByRank = [...ranks].map(([rank, column]) => {
    const parts = Math.ceil(column.length / rowCount);
    const size = Math.ceil(column.length / parts);
    column.sort((a, b) => order(a) - order(b));
    return [rank, Array.from({ length: parts }, (_, part) => column.slice(part * size, (part + 1) * size))] as const;
  });

  return { name, ranks: new Map(columnsByRank), idle: ids.filter((id) => !cardRanks.has(id)) };
}

/** Returns the x coordinate at which each rank starts, and the width that all lanes share. */
function columns(lanes: Lane[]): { starts: number[]; width: number } {
  const widths: number[] = [];
  for (const { ranks } of lanes) {
    for (const [rank, parts] of ranks) widths[rank] = Math.max(widths[rank] ?? 0, parts.length);
  }

  const starts: number[] = [];
  let end = PADDING.x;
  for (const parts of widths) {
    starts.push(end);
    end += (parts ?? 0) * STEP.x + GAP.rank;
  }

  const idleCounts = lanes.map((lane) => lane.idle.length);
  const totalIdleCount = idleCounts.reduce((sum, count) => sum + count, 0);
  const idleColumnCount = Math.min(
    Math.max(...idleCounts),
    Math.max(MIN_COLUMNS, Math.ceil(Math.sqrt((totalIdleCount * ASPECT.idle * STEP.y) / STEP.x))),
  );
  const margin = PADDING.x - (STEP.x - CARD.width);

  return { starts, width: Math.max(end - GAP.rank, PADDING.x + idleColumnCount * STEP.x) + margin };
}

export type Direction = "ArrowLeft" | "ArrowRight" | "ArrowUp" | "ArrowDown";

/** Returns the ID of the nearest card in a direction, or null if no card lies in that direction. */
export function neighbour(cards: Map<string, Box>, startId: string, direction: Direction): string | null {
  const start = cards.get(startId);
  if (!start) return null;

  const isHorizontal = direction === "ArrowLeft" || direction === "ArrowRight";
  const sign = direction === "ArrowRight" || direction === "ArrowDown" ? 1 : -1;
  let nearestId: string | null = null;
  let nearestDistance = Infinity;

  for (const [id, box] of cards) {
    const dx = box.x - start.x;
    const dy = box.y - start.y;
    const forwardOffset = (isHorizontal ? dx : dy) * sign;
    const sidewaysOffset = isHorizontal ? dy : dx;

    // The sideways offset counts twice, to prefer cards in the same row or column.
    const distance = forwardOffset + 2 * Math.abs(sidewaysOffset);
    if (forwardOffset > 0 && distance < nearestDistance) {
      nearestId = id;
      nearestDistance = distance;
    }
  }

  return nearestId;
}
