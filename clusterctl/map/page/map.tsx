import { Controls, ReactFlow, useReactFlow, useStore } from "@xyflow/react";
import type { NodeMouseHandler } from "@xyflow/react";
import { useCallback, useEffect, useMemo, useRef } from "react";
import type { KeyboardEvent } from "react";
import { Arcs } from "./arcs.tsx";
import { CardView } from "./card.tsx";
import type { CardNode } from "./card.tsx";
import { LaneView } from "./lane.tsx";
import type { LaneNode } from "./lane.tsx";
import { CARD, layout, neighbour } from "./layout.ts";
import type { Box, Direction, Layout } from "./layout.ts";
import { Legend } from "./legend.tsx";
import type { Props } from "./props.ts";
import type { View } from "./view.ts";

const NODE_TYPES = { card: CardView, lane: LaneView };
/** Below this zoom, cards have larger text and fewer numbers. */
const FAR = 0.7;
const ANIMATION = { duration: matchMedia("(prefers-reduced-motion: reduce)").matches ? 0 : 250 };

/** Keeps the layout until cards or arcs appear or disappear. */
function useLayout({ cards, arcs, isDense }: View): Layout {
  const sorted = [...cards.values()].sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true }));
  const connections = isDense ? [] : [...arcs.values()];
  const structure = JSON.stringify([sorted.map((card) => card.id), connections.map((arc) => arc.id).sort()]);
  return useMemo(() => layout(sorted, connections), [structure]);
}

/** Returns the selected cards and arcs with their neighbours, or null without a selection. */
function related({ arcs }: View, selected: string | null): Set<string> | null {
  if (!selected) return null;
  const touching = [...arcs.values()].filter((arc) => [arc.id, arc.source, arc.destination].includes(selected));
  return new Set([selected, ...touching.flatMap((arc) => [arc.id, arc.source, arc.destination])]);
}

function nodes(
  { live, view, state }: Props,
  { cards, lanes }: Layout,
  highlighted: Set<string> | null,
): (CardNode | LaneNode)[] {
  const tabStop = state.selected && view.cards.has(state.selected) ? state.selected : cards.keys().next().value;
  const nodes: (CardNode | LaneNode)[] = [...lanes].map(([name, { x, y, ...size }]) => ({
    id: `lane:${name}`,
    type: "lane",
    position: { x, y },
    ...size,
    measured: size,
    zIndex: -2,
    data: { name, cluster: live.mesh.clusters.get(name) ?? null },
  }));
  for (const card of view.cards.values()) {
    const box = cards.get(card.id);
    if (!box) continue;
    const isDimmed = highlighted !== null && !highlighted.has(card.id);
    const data = { card, isSelected: state.selected === card.id, isDimmed, isTabStop: tabStop === card.id };
    nodes.push({ id: card.id, type: "card", position: box, ...CARD, measured: CARD, data });
  }
  return nodes;
}

export function MeshMap(props: Props) {
  const { live, view, state, act } = props;
  const placed = useLayout(view);
  const highlighted = useMemo(() => related(view, state.selected), [view, state.selected]);
  const shown = useMemo(() => nodes(props, placed, highlighted), [live.mesh, view, highlighted, placed]);
  const isFar = useStore((store) => store.transform[2] < FAR);
  const selectArc = useCallback((id: string) => act({ do: "select", id }), [act]);
  const reveal = useViewport(placed, state.fits);

  const move = (event: KeyboardEvent) => {
    const from = (event.target as HTMLElement).dataset.card;
    if (!from || !event.key.startsWith("Arrow")) return;
    const next = neighbour(placed.cards, from, event.key as Direction);
    event.preventDefault();
    if (!next) return;
    document.querySelector<HTMLElement>(`[data-card="${CSS.escape(next)}"]`)?.focus({ preventScroll: true });
    reveal(next);
  };
  const select: NodeMouseHandler = (_, { id, type }) => act({ do: "select", id: type === "card" ? id : null });
  const enter: NodeMouseHandler = (_, { id, type }) => {
    const card = view.cards.get(id);
    if (type !== "card" || !card) return;
    if (card.kind === "namespace" && card.namespace) act({ do: "filter", options: { namespace: card.namespace } });
    else act({ do: "focus", id });
  };
  return (
    <div className="map" data-far={isFar || undefined} data-selected={highlighted ? true : undefined} onKeyDown={move}>
      <ReactFlow
        nodes={shown}
        nodeTypes={NODE_TYPES}
        onNodeClick={select}
        onNodeDoubleClick={enter}
        onPaneClick={() => act({ do: "select", id: null })}
        nodesDraggable={false}
        nodesConnectable={false}
        nodesFocusable={false}
        elementsSelectable={false}
        zoomOnDoubleClick={false}
        disableKeyboardA11y
        panOnScroll
        minZoom={0.05}
        maxZoom={2}
      >
        <Arcs view={view} placed={placed} highlighted={highlighted} select={selectArc} />
        <Controls showInteractive={false} position="bottom-right" />
      </ReactFlow>
      {view.cards.size === 0 && <p className="empty">{emptyText(props)}</p>}
      <Legend isDense={view.isDense} />
    </div>
  );
}

function emptyText({ live, state }: Props): string {
  if (live.connection === "refused") return "Open the link that clusterctl ui has printed";
  if (live.mesh.updatedAt === null) return "Waiting for the clusters …";
  return state.onlyDrops ? "No packets are dropped" : "No traffic and no services";
}

/** Shows all cards when the layout changes, until the user has moved the map. Returns a function that shows one card. */
function useViewport({ cards, lanes }: Layout, fits: number): (id: string) => void {
  const flow = useReactFlow();
  const [width, height] = [useStore((store) => store.width), useStore((store) => store.height)];
  const shown = useRef({ fits: -1, viewport: { x: 0, y: 0, zoom: 0 } });
  useEffect(() => {
    if (width === 0 || lanes.size === 0) return;
    const { fits: last, viewport } = shown.current;
    const now = flow.getViewport();
    const hasMoved = viewport.zoom > 0 && (Math.abs(now.x - viewport.x) > 1 || Math.abs(now.y - viewport.y) > 1);
    if (fits === last && hasMoved) return;
    const target = fitted(lanes, width, height);
    shown.current = { fits, viewport: target };
    void flow.setViewport(target, last === -1 ? {} : ANIMATION);
  }, [lanes, fits, width, height]);
  return (id) => {
    const card = cards.get(id);
    if (!card) return;
    const { x, y, zoom } = flow.getViewport();
    const [left, top] = [card.x * zoom + x, card.y * zoom + y];
    const isVisible = left >= 0 && top >= 0 && left + card.width * zoom <= width && top + card.height * zoom <= height;
    if (!isVisible) void flow.setCenter(card.x + card.width / 2, card.y + card.height / 2, { zoom, ...ANIMATION });
  };
}

/** Returns the viewport that shows all lanes, not larger than life. */
function fitted(lanes: Map<string, Box>, width: number, height: number): { x: number; y: number; zoom: number } {
  // The legend and the buttons are below.
  const [margin, bottomMargin] = [20, 58];
  const boxes = [...lanes.values()];
  const right = Math.max(...boxes.map((box) => box.x + box.width));
  const bottom = Math.max(...boxes.map((box) => box.y + box.height));
  const zoom = Math.max(0.05, Math.min((width - 2 * margin) / right, (height - margin - bottomMargin) / bottom, 1.15));
  return { x: (width - right * zoom) / 2, y: Math.max(margin, (height - bottomMargin - bottom * zoom) / 2), zoom };
}
