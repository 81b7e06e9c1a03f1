// Places the cards: each cluster has a lane, and callers are left of what they call. Pure.
import { Graph, layout as dagre } from "@dagrejs/dagre";

export const CARD = { width: 196, height: 62 };
const STEP = { x: CARD.width + 22, y: CARD.height + 18 };
/** Room for arcs between two ranks, and between two lanes. */
const GAP = { rank: 92, lane: 26, idle: 16 };
const PADDING = { x: 24, top: 48, bottom: 22 };
/** Width by height: of the connected cards of a lane, of all cards without a connection, and of ranks by cards. */
const ASPECT = { lane: 2.4, idle: 1.45, ranks: 1.3 };
const MIN_RANKS = 6;
/** The least number of cards beside each other. */
const MIN_COLUMNS = 4;

export type Box = { x: number; y: number; width: number; height: number };
export type Layout = { cards: Map<string, Box>; lanes: Map<string, Box> };

type Place = { id: string; cluster: string };
type Connection = { source: string; destination: string };

/** A rank has one or more columns of cards. */
type Lane = { name: string; ranks: Map<number, string[][]>; idle: string[] };

export function layout(cards: Place[], arcs: Connection[]): Layout {
  const ranked = rank(arcs);
  const clusters = new Map<string, string[]>();
  for (const { id, cluster } of cards) clusters.set(cluster, [...(clusters.get(cluster) ?? []), id]);
  // What is outside of the mesh has no cluster and comes first.
  const names = [...clusters.keys()].sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
  const lanes = names.map((name) => lane(name, clusters.get(name) ?? [], ranked));
  const { starts, width } = columns(lanes);

  const placed: Layout = { cards: new Map(), lanes: new Map() };
  const place = (id: string, x: number, y: number) => placed.cards.set(id, { x, y, ...CARD });
  let top = 0;
  for (const { name, ranks, idle } of lanes) {
    const rows = Math.max(0, ...[...ranks.values()].flat().map((column) => column.length));
    for (const [rank, parts] of ranks) {
      parts.forEach((column, part) => {
        const centred = parts.length > 1 ? 0 : ((rows - column.length) * STEP.y) / 2;
        const y = top + PADDING.top + centred;
        column.forEach((id, row) => place(id, (starts[rank] ?? 0) + part * STEP.x, y + row * STEP.y));
      });
    }
    const perRow = Math.max(1, Math.floor((width - 2 * PADDING.x + STEP.x - CARD.width) / STEP.x));
    const below = top + PADDING.top + rows * STEP.y + (rows > 0 && idle.length > 0 ? GAP.idle : 0);
    idle.forEach((id, index) =>
      place(id, PADDING.x + (index % perRow) * STEP.x, below + Math.floor(index / perRow) * STEP.y),
    );
    const height = below - top + Math.ceil(idle.length / perRow) * STEP.y - (STEP.y - CARD.height) + PADDING.bottom;
    placed.lanes.set(name, { x: 0, y: top, width, height });
    top += height + GAP.lane;
  }
  return placed;
}

type Ranked = Map<string, { rank: number; order: number }>;

/** Returns the rank of each card with a connection, and its place there. */
function rank(arcs: Connection[]): Ranked {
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
  const xs = [...new Set(places.map((place) => place.x))].sort((a, b) => a - b);
  // A long chain of calls would make the map too wide: then neighbouring ranks share a column.
  const most = Math.max(MIN_RANKS, Math.ceil(Math.sqrt(places.length * ASPECT.ranks)));
  const ranks = new Map(xs.map((x, rank) => [x, Math.floor((rank * Math.min(most, xs.length)) / xs.length)]));
  return new Map(places.map(({ id, x, order }) => [id, { rank: ranks.get(x) ?? 0, order }]));
}

function lane(name: string, ids: string[], ranked: Ranked): Lane {
  const connected = ids.filter((id) => ranked.has(id));
  const ranks = new Map<number, string[]>();
  for (const id of connected) {
    const { rank = 0 } = ranked.get(id) ?? {};
    ranks.set(rank, [...(ranks.get(rank) ?? []), id]);
  }
  const rows = Math.max(4, Math.ceil(Math.sqrt((connected.length * STEP.x * STEP.y) / ASPECT.lane) / STEP.y));
  const order = (id: string) => ranked.get(id)?.order ?? 0;
  const split = [...ranks].map(([rank, column]) => {
    const parts = Math.ceil(column.length / rows);
    const size = Math.ceil(column.length / parts);
    column.sort((a, b) => order(a) - order(b));
    return [rank, Array.from({ length: parts }, (_, part) => column.slice(part * size, (part + 1) * size))] as const;
  });
  return { name, ranks: new Map(split), idle: ids.filter((id) => !ranked.has(id)) };
}

/** Returns where each rank starts, and the width of all lanes. */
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
  const idle = lanes.map((lane) => lane.idle.length);
  const all = idle.reduce((sum, count) => sum + count, 0);
  const wanted = Math.min(
    Math.max(...idle),
    Math.max(MIN_COLUMNS, Math.ceil(Math.sqrt((all * ASPECT.idle * STEP.y) / STEP.x))),
  );
  const margin = PADDING.x - (STEP.x - CARD.width);
  return { starts, width: Math.max(end - GAP.rank, PADDING.x + wanted * STEP.x) + margin };
}

export type Direction = "ArrowLeft" | "ArrowRight" | "ArrowUp" | "ArrowDown";

/** Returns the nearest card in a direction. */
export function neighbour(cards: Map<string, Box>, from: string, direction: Direction): string | null {
  const start = cards.get(from);
  if (!start) return null;
  const isHorizontal = direction === "ArrowLeft" || direction === "ArrowRight";
  const sign = direction === "ArrowRight" || direction === "ArrowDown" ? 1 : -1;
  let [best, nearest]: [string | null, number] = [null, Infinity];
  for (const [id, box] of cards) {
    const [dx, dy] = [box.x - start.x, box.y - start.y];
    const [along, across] = isHorizontal ? [dx * sign, dy] : [dy * sign, dx];
    // A card that lies far to the side is not the next one.
    const distance = along + 2 * Math.abs(across);
    if (along > 0 && distance < nearest) [best, nearest] = [id, distance];
  }
  return best;
}
