import { Controls, ReactFlow, useReactFlow, useViewportStore } from "@xyflow/react";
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
const FAR_ZOOM = 0.7;
const ANIMATION = { duration: matchMedia("(prefers-reduced-motion: reduce)").matches ? 0 : 250 };

/** Returns the layout, which is recomputed only when cards or arcs appear or disappear. */
function useLayout({ cards, arcs, isDense }: View): Layout {
  const sortedCards = [...cards.values()].sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true }));
  const connections = isDense ? [] : [...arcs.values()];
  const structureKey = JSON.stringify([sortedCards.map((card) => card.id), connections.map((arc) => arc.id).sort()]);
  return useMemo(() => layout(sortedCards, connections), [structureKey]);
}

/** Returns the IDs of the selected card or arc and its neighbours, or null if nothing is selected. */
function relatedIds({ arcs }: View, selectedId: string | null): Set<string> | null {
  if (!selectedId) return null;

  const adjacentArcs = [...arcs.values()].filter((arc) => [arc.id, arc.source, arc.destination].includes(selectedId));
  return new Set([selectedId, ...adjacentArcs.flatMap((arc) => [arc.id, arc.source, arc.destination])]);
}

function nodes(
  { live, view, state }: Props,
  { cards, lanes }: Layout,
  highlightedIds: Set<string> | null,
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

    const isDimmed = highlightedIds !== null && !highlightedIds.has(card.id);
    const data = { card, isSelected: state.selected === card.id, isDimmed, isTabStop: tabStop === card.id };
    nodes.push({ id: card.id, type: "card", position: box, ...CARD, measured: CARD, data });
  }

  return nodes;
}

export function MeshMap(props: Props) {
  const { live, view, state, act } = props;
  const placement = useLayout(view);
  const highlightedIds = useMemo(() => relatedIds(view, state.selected), [view, state.selected]);
  const mapNodes = useMemo(() => nodes(props, placement, highlightedIds), [live.mesh, view, highlightedIds, placement]);
  const isFar = useViewportStore((store) => store.transform[2] < FAR_ZOOM);
  const selectArc = useCallback((id: string) => act({ do: "select", id }), [act]);
  const revealCard = useViewport(placement, state.fits);

  const moveFocus = (event: KeyboardEvent) => {
    const currentId = (event.target as HTMLElement).dataset.card;
    if (!currentId || !event.key.startsWith("Arrow")) return;

    const nextId = neighbour(placement.cards, currentId, event.key as Direction);
    event.preventDefault();
    if (!nextId) return;

    document.querySelector<HTMLElement>(`[data-card="${CSS.escape(nextId)}"]`)?.focus({ preventScroll: true });
    revealCard(nextId);
  };

  const selectNode: NodeMouseHandler = (_, { id, type }) => act({ do: "select", id: type === "card" ? id : null });

  const openCard: NodeMouseHandler = (_, { id, type }) => {
    const card = view.cards.get(id);
    if (type !== "card" || !card) return;
    if (card.kind === "namespace" && card.namespace) act({ do: "filter", options: { namespace: card.namespace } });
    else act({ do: "focus", id });
  };

  return (
    <div
      className="map"
      data-far={isFar || undefined}
      data-selected={highlightedIds ? true : undefined}
      onKeyDown={moveFocus}
    >
      <ReactFlow
        nodes={mapNodes}
        nodeTypes={NODE_TYPES}
        onNodeClick={selectNode}
        onNodeDoubleClick={openCard}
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
        <Arcs view={view} placement={placement} highlightedIds={highlightedIds} select={selectArc} />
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

/**
 * Fits the map to the viewport when the layout changes, unless the user has panned the map. A change of `fitCount`
 * always fits the map. Returns a function that brings one card into view.
 */
function useViewport({ cards, lanes }: Layout, fitCount: number): (id: string) => void {
  const flow = useReactFlow();
  const width = useViewportStore((store) => store.width);
  const height = useViewportStore((store) => store.height);
  const lastFit = useRef({ fits: -1, viewport: { x: 0, y: 0, zoom: 0 } });

  useEffect(() => {
    if (width === 0 || lanes.size === 0) return;

    const { fits: lastFitCount, viewport } = lastFit.current;
    const currentViewport = flow.getViewport();
    const hasMoved =
      viewport.zoom > 0 &&
      (Math.abs(currentViewport.x - viewport.x) > 1 || Math.abs(currentViewport.y - viewport.y) > 1);
    if (fitCount === lastFitCount && hasMoved) return;

    const target = fittedViewport(lanes, width, height);
    lastFit.current = { fits: fitCount, viewport: target };
    void flow.setViewport(target, lastFitCount === -1 ? {} : ANIMATION);
  }, [lanes, fitCount, width, height]);

  return (id) => {
    const card = cards.get(id);
    if (!card) return;

    const { x, y, zoom } = flow.getViewport();
    const left = card.x * zoom + x;
    const top = card.y * zoom + y;
    const isVisible = left >= 0 && top >= 0 && left + card.width * zoom <= width && top + card.height * zoom <= height;
    if (!isVisible) void flow.setCenter(card.x + card.width / 2, card.y + card.height / 2, { zoom, ...ANIMATION });
  };
}

/** Returns the viewport that shows all lanes. The zoom is capped so that small maps are not oversized. */
function fittedViewport(
  lanes: Map<string, Box>,
  width: number,
  height: number,
): { x: number; y: number; zoom: number } {
  // The bottom margin is larger to leave room for the legend and the zoom buttons.
  const margin = 20;
  const bottomMargin = 58;
  const boxes = [...lanes.values()];
  const right = Math.max(...boxes.map((box) => box.x + box.width));
  const bottom = Math.max(...boxes.map((box) => box.y + box.height));
  const zoom = Math.max(0.05, Math.min((width - 2 * margin) / right, (height - margin - bottomMargin) / bottom, 1.15));

  return { x: (width - right * zoom) / 2, y: Math.max(margin, (height - bottomMargin - bottom * zoom) / 2), zoom };
}
